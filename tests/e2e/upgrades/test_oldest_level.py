"""A leader raises old data to the oldest supported feature level before any other write."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from node.errors import NodeError
from node.server.backend.feature_level import HOLD_S, FeatureLevel
from raftstate.model.levels import OLDEST_LEVEL
from raftstate.state import commands as c
from raftstate.state.levels import HOLD_KEY, KEY
from tests.support.nodes.cluster import Cluster, cluster

pytestmark = pytest.mark.slow

IS_RAISE_DUE = FeatureLevel.is_raise_due
PEER_ALLOW = c.SetConfigEntry(
    "service-intentions", "db", {"Sources": [{"Name": "web", "Peer": "other", "Action": "allow"}]}
)
"""Below level 2, it allows the local ``web``."""


@pytest.fixture
async def at_level_1(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    """Two of three servers, whose data is held at level 1. Only a write makes their leader raise the level."""

    async def idle(*arguments: object) -> None:
        pass

    monkeypatch.setattr(FeatureLevel, "keep_current", idle)
    async with cluster(tmp_path, servers=3) as running:
        backend = (await running.leader()).backend
        for key, value in ((HOLD_KEY, HOLD_S), (KEY, 1)):
            (await backend.apply(c.KVSet(key, b"%d" % value))).unwrap()
        monkeypatch.setattr(FeatureLevel, "is_raise_due", False)  # until the test's own write
        await running.stop_server((await running.follower()).node.name)
        for name in list(running.servers):
            await running.stop_server(name)
            await running.start_server(name)
        assert (await running.leader()).level.current == 1
        yield running


@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_an_allow_for_a_peers_service_does_not_allow_the_local_one(
    at_level_1: Cluster, role: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = await getattr(at_level_1, role)()
    monkeypatch.setattr(FeatureLevel, "is_raise_due", IS_RAISE_DUE)
    (await server.backend.apply(PEER_ALLOW)).unwrap()
    leader = await at_level_1.leader()
    sources = [(row.source_peer, row.source_name) for row in leader.core.store().intentions.rows.values()]
    assert (sources, leader.level.current) == ([("other", "web")], OLDEST_LEVEL)


async def test_a_write_fails_if_the_level_cannot_be_raised(
    at_level_1: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*arguments: object) -> bool:
        raise NodeError("the level was not written")

    monkeypatch.setattr(FeatureLevel, "_replace", fail)
    leader = await at_level_1.leader()
    monkeypatch.setattr(FeatureLevel, "is_raise_due", IS_RAISE_DUE)
    for _ in range(2):
        with pytest.raises(NodeError, match="the level was not written"):
            await leader.backend.apply(PEER_ALLOW)
    assert not leader.core.store().intentions.rows
