"""A write has the same outcome at every node, and is applied once, even across an election."""

import asyncio

import pytest

from node.errors import BadRequest, Refused
from raftstate.state.commands import KVCas, KVLock, KVSet, SessionRenew
from tests.support.nodes.cluster import cluster
from tests.support.promises import PATIENCE_S, eventually

pytestmark = pytest.mark.slow


async def test_a_write_has_the_same_outcome_at_every_node(tmp_path):
    async with cluster(tmp_path, clients=1) as running:
        for node in (await running.leader(), await running.follower(), running.clients["client-1"]):
            backend = node.backend
            applied = await backend.apply(KVSet("k", repr(node).encode()))
            assert (await backend.query("kv.get", {"key": "k"}, mode="stale")).value["ModifyIndex"] == applied.index
            assert (await backend.apply(KVCas("k", b"v", 0))).unwrap() is False
            assert (await backend.apply(SessionRenew("no-such-session"))).unwrap() is None
            assert "invalid session" in (await backend.apply(KVLock("k", b"v", "no-such-session"))).refusal.message
            with pytest.raises(BadRequest, match="too large"):
                await backend.apply(KVSet("k", b"v", flags=1 << 70))
            with pytest.raises(Refused) as refused:
                await backend.apply(KVSet("k", bytes(4 << 20)))
            assert refused.value.http_status == 413


async def test_writes_in_flight_to_a_partitioned_leader_are_applied_once_by_the_next(tmp_path):
    async with cluster(tmp_path) as running:
        leader, follower = await running.leader(), await running.follower()
        await follower.backend.apply(KVSet("connected", b""))
        leader.faults.block(running.servers)
        at_leader = asyncio.create_task(leader.backend.apply(KVCas("a", b"v", 0), timeout_s=PATIENCE_S))
        assert (await follower.backend.apply(KVCas("b", b"v", 0), timeout_s=PATIENCE_S)).value is True
        await eventually(lambda: not leader.replica.is_leader)
        assert not at_leader.done()
        leader.faults.block([])
        assert (await at_leader).value is True
