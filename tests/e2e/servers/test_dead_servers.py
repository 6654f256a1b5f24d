"""Autopilot's early removal of a dead voter, and how it differs from an operator's removal."""

from pathlib import Path

import pytest

from node.backend.protocol.declarations import call_operator
from node.backend.protocol.operator_rpcs import RemovePeer, WasRemovedAsDead
from raftstate.model.rows.catalog import SERF_HEALTH
from tests.support.nodes.cluster import cluster
from tests.support.promises import eventually

pytestmark = pytest.mark.slow

QUICK = '[liveness]\nheartbeat = "200ms"\nnode_ttl = "2s"\n'


async def test_a_server_that_is_not_in_the_catalog_is_removed_and_remove_peer_still_succeeds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.server.membership.autopilot.REPLACED_AFTER_S", 0.5)
    async with cluster(tmp_path, servers=4, extra=QUICK) as running:
        dead = (await running.follower()).node.name
        await running.stop_server(dead)
        leader = await running.leader()
        await eventually(lambda: len(leader.replica.members()) == 3)
        assert (dead, SERF_HEALTH) not in leader.nodes.store.checks.rows
        assert await call_operator(leader.backend, WasRemovedAsDead(dead))
        await call_operator(leader.backend, RemovePeer(dead))
        assert not await call_operator(leader.backend, WasRemovedAsDead(dead))


async def test_a_running_server_that_an_operator_has_removed_stays_out(tmp_path: Path) -> None:
    async with cluster(tmp_path) as running:
        removed = await running.follower()
        leader = await running.leader()
        await call_operator(leader.backend, RemovePeer(removed.node.name))
        await removed.core.consensus.joining._return_if_removed()
        assert len(leader.replica.members()) == 2
