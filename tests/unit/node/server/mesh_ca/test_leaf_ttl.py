"""The configured `leaf_ttl` applies to new certificates, including after it is changed."""

from pathlib import Path

import msgspec

from raftstate.model.values.durations import format_duration
from tests.support.nodes.cluster import Cluster, make_config
from tests.support.promises import eventually


async def lifetime_s(made: Cluster, file_s: float, *, by_api_s: float = 0.0) -> float:
    """Run the server with this `leaf_ttl`; return the lifetime that certificates then have."""
    made.config = msgspec.structs.replace(made.config, leaf_ttl_s=file_s)
    server = await made.start_server("server-1")
    try:
        await made.leader()
        known = server.node.data_dir / "leaf-ttl"
        await eventually(lambda: known.exists() and known.read_text() == format_duration(file_s))
        if by_api_s:
            await server.backend.authority.set_leaf_ttl(by_api_s)
        return server.backend.authority.leaf_ttl_s()
    finally:
        await made.stop_server("server-1")


async def test_a_changed_leaf_ttl_takes_effect_at_the_next_start(tmp_path: Path) -> None:
    made = Cluster(make_config(tmp_path, 1, 0))
    assert await lifetime_s(made, 60.0) == 60.0
    assert await lifetime_s(made, 7200.0) == 7200.0
    assert await lifetime_s(made, 7200.0, by_api_s=3600.0) == 3600.0
    assert await lifetime_s(made, 7200.0) == 3600.0, "the file has not changed since, so the API's value stays"
    assert await lifetime_s(made, 1800.0) == 1800.0
