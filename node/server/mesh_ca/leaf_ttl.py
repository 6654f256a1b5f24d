"""Applies a changed `leaf_ttl` in the configuration file to the replicated CA configuration.

The API can change that configuration too, so the file cannot simply win. Each server remembers the value that it last
applied, and applies the file's value only if it differs after a restart.
"""

import asyncio
import logging
from pathlib import Path

from node.errors import NodeError
from node.host.stored_files import Damaged, Unreadable, read_stored_text
from node.server.mesh_ca.authority import MeshCa
from raftstate.errors import RaftError
from raftstate.model.values.durations import format_duration

log = logging.getLogger("lictor.ca")

RETRY_INTERVAL_S = 2.0


async def apply_leaf_ttl(authority: MeshCa, ttl_s: float, data_dir: Path) -> None:
    """Return once the configured lifetime has been applied."""
    file = data_dir / "leaf-ttl"
    configured = format_duration(ttl_s)
    try:
        last_applied = await asyncio.to_thread(read_stored_text, file, "Write the previous leaf_ttl into it")
    except (Unreadable, Damaged) as error:
        log.warning("ca: cannot apply leaf_ttl, because %s", error)
        return
    while last_applied not in ("", configured):
        try:
            await authority.set_leaf_ttl(ttl_s)
            break
        except (NodeError, RaftError) as error:
            log.info("ca: cannot change leaf_ttl yet: %s", error)
            await asyncio.sleep(RETRY_INTERVAL_S)
    if last_applied != configured:
        await asyncio.to_thread(file.write_text, configured)
