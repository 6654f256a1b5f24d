"""State written by version 0.1.0 loads completely.

`tests/data/state-0.1.0.tar.xz` holds raft data of three servers, written at commit 7c9ef9a (state 2, snapshot file
1, journal 1): 140 keys, ten deleted ones and the certificate authority, partly in a snapshot and partly in the log
behind it; the cluster key that seals the authority's key; and `facts.json`, what the servers answered then.
"""

import asyncio
import json
import tarfile
from pathlib import Path
from typing import Any

from raftstate.state.commands import KVSet
from tests.support.nodes.cluster import Cluster, make_config
from tests.support.promises import eventually

ARCHIVE = Path(__file__).parents[2] / "data" / "state-0.1.0.tar.xz"


def unpack(directory: Path) -> tuple[Cluster, dict[str, Any]]:
    """A cluster that has the archive's state, at other addresses than the log says."""
    config = make_config(directory, 3, 0)
    with tarfile.open(ARCHIVE) as archive:
        archive.extractall(config.data_dir)
    (config.tls_dir / "cluster.key").chmod(0o600)
    return Cluster(config), json.loads((config.data_dir / "facts.json").read_text())


async def test_state_of_version_0_1_0_loads_completely_and_the_cluster_gets_an_id(tmp_path: Path) -> None:
    running, facts = unpack(tmp_path)
    try:
        await asyncio.gather(*(running.start_server(f"server-{number}") for number in (1, 2, 3)))
        leader = await running.leader()
        for server in running.servers.values():
            await eventually(lambda server=server: server.replica.applied_index >= facts["index"])
            rows = (await server.backend.query("kv.list", {"prefix": "k/"}, mode="stale")).value
            assert len(rows) == facts["keys"]
            roots = (await server.backend.query("connect.roots")).value
            assert (roots["ActiveRootID"], roots["TrustDomain"]) == (facts["roots"][0], facts["trust_domain"])
        (await leader.backend.apply(KVSet("new", b"1"))).unwrap()

        # All servers have moved: the log now says where they are.
        addresses = {server.name: server.rpc_endpoint for server in running.config.servers()}
        await eventually(lambda: {one.id: one.address for one in leader.replica.members()} == addresses)

        servers = running.servers.values()
        await eventually(lambda: len({server.replica.cluster_id for server in servers} - {""}) == 1)
    finally:
        await asyncio.gather(*(server.stop() for server in running.servers.values()))
