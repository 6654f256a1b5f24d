"""A server's reads of its own state after writes that it has not applied yet."""

from types import SimpleNamespace
from typing import Any, cast

from node.backend.protocol.wire import ApplyReply, encode
from node.backend.state_reads.store_reads import StoreReads
from node.server.backend.backend import ServerBackend
from raftstate.replica.types import ReadStamp
from raftstate.replica.watch import Watches
from raftstate.state import commands as c
from raftstate.state.machine import StateMachine
from tests.support.api.server_parts import server_writes


class FarAhead:
    """The way to a leader that has applied more than this server."""

    async def run(self, *_: Any, **__: Any) -> bytes:
        return encode(ApplyReply(9))


def follower() -> tuple[ServerBackend, SimpleNamespace]:
    """Return a server's backend and its replica, which has applied index 5."""
    reads = SimpleNamespace(stale_stamp=lambda: ReadStamp(replica.applied_index, True, 0))
    replica = SimpleNamespace(machine=StateMachine(), watches=Watches(), applied_index=5, reads=reads)
    route, unused = cast(Any, FarAhead()), cast(Any, None)
    store_reads = StoreReads(replica.machine, replica.watches, lambda: replica.applied_index)
    writes = server_writes(replica, route)
    backend = ServerBackend(
        cast(Any, replica),
        route,
        store_reads,
        writes,
        unused,
        unused,
        remote=unused,
        node="s1",
        datacenter="dc1",
        has_own_data=True,
    )
    backend.lag._start_index = 5
    return backend, replica


async def test_without_a_leader_a_stale_read_does_not_wait_for_what_the_leader_has_served() -> None:
    backend, _ = follower()
    backend._handed_over_index = 9
    assert backend.query_now("kv.get", {"key": "a"}) is None
    backend.lag.waits.set_cut_off(True)
    assert backend.query_now("kv.get", {"key": "a"}) is not None


async def test_only_writes_that_may_change_permissions_delay_a_token_check() -> None:
    backend, replica = follower()
    await backend.apply(c.KVSet("a", b""))
    assert backend.query_now("kv.get", {"key": "a"}) is None, "older than the key that was written here"
    assert backend.query_now("acl.resolve", {}) is not None
    await backend.apply(c.DeleteToken("t"))
    assert backend.query_now("acl.resolve", {}) is None, "the token may be the deleted one"
    replica.applied_index = 9
    assert backend.query_now("acl.resolve", {}) is not None
