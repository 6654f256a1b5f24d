"""Writes an agent's bootstrap entries to a cluster in memory, as its first server would."""

from collections.abc import Mapping
from contextlib import aclosing
from typing import Any

from node.api.http.requests.errors import HttpError
from node.errors import NodeError
from node.processes.startup.initial_state import entry_command
from node.server.migration.scratch import ScratchBackend, ScratchCluster
from raftstate.model.values.input_warnings import WarningsTo, lenient


async def rejected_entries(datacenter: str, entries: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Return a warning for each entry, by its label, that a new cluster would reject.

    It is not an error: the agent starts anyway, and an existing cluster may have the entries that it depends on.
    """
    warnings = []
    async with aclosing(ScratchBackend(ScratchCluster(datacenter))) as backend:
        for label, entry in entries.items():
            try:
                with lenient(), WarningsTo(lambda _: None):  # they were printed when the entry was read
                    (await backend.apply(await entry_command(backend, entry))).unwrap()
            except (NodeError, HttpError) as error:
                warnings.append(f"{label}: a new cluster would reject it: {error}")
    return warnings
