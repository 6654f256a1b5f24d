"""Forwarding to the leader: what is retried, and what a failure implies about the outcome."""

import asyncio
from typing import Any, cast

import pytest

from node.errors import (
    BadRequest,
    Busy,
    NodeError,
    NoLeader,
    OutdatedToken,
    Refused,
    TimedOut,
    UnknownOutcome,
    Unreachable,
)
from node.server.backend import leader_route
from node.server.backend.leader_route import LeaderRoute
from raftstate import errors as raft
from raftstate.raft.membership import Member
from tests.support.api.leader_route import FakePeers, FakeReplica
from tests.support.promises import PATIENCE_S


class Route:
    """A route whose work follows a script: each attempt takes the next outcome."""

    def __init__(self, leader: str | None, *script: BaseException | bytes) -> None:
        self.replica, self.peers = FakeReplica(leader), FakePeers()
        self.route = LeaderRoute(cast(Any, self.replica), cast(Any, self.peers))
        self.script = list(script)
        self.attempts: list[str] = []

    async def _next(self, where: str) -> bytes:
        self.attempts.append(where)
        outcome = self.script.pop(0) if len(self.script) > 1 else self.script[0]
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    async def run(self, *, timeout_s: float = 0.3, write: bool = True, forwarded: bool = False) -> bytes:
        return await self.route.run(
            lambda left_s: self._next("here"),
            lambda leader, left_s: self._next(str(leader)),
            timeout_s=timeout_s,
            write=write,
            forwarded=forwarded,
        )


async def test_the_leader_handles_a_request_locally_and_a_follower_forwards_it() -> None:
    assert await Route("s1", b"done").run() == b"done"
    route = Route("s2", b"done")
    assert await route.run() == b"done"
    assert route.attempts == ["s2"]


@pytest.mark.parametrize(
    "error",
    [
        raft.NotLeader("s2"),
        raft.UnknownOutcome("?"),
        raft.NoQuorum("slow"),
        raft.TooBusy("full"),
        Unreachable(),
        TimedOut(),
        NoLeader(),
    ],
)
async def test_transient_errors_are_retried(error: Exception) -> None:
    route = Route("s1", error, error, b"done")
    assert await route.run(timeout_s=5) == b"done"
    assert len(route.attempts) == 3


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (raft.CommandTooLarge("x"), Refused),
        (raft.MembershipRefused("x"), Refused),
        (BadRequest("x"), BadRequest),
        (Refused("x"), Refused),
        (NodeError("x"), NodeError),
    ],
)
async def test_permanent_errors_are_reported_immediately(error: Exception, expected: type[NodeError]) -> None:
    route = Route("s1", error)
    with pytest.raises(expected):
        await route.run(timeout_s=5)
    assert route.attempts == ["here"]


async def test_a_full_queue_is_tried_a_few_times_only() -> None:
    route = Route("s1", raft.TooBusy("full"))
    with pytest.raises(Busy):
        await route.run(timeout_s=5)
    assert 1 < len(route.attempts) < 10


@pytest.mark.parametrize(
    ("error", "write", "expected"),
    [
        (Unreachable(), True, UnknownOutcome),
        (TimedOut(), True, UnknownOutcome),
        (raft.UnknownOutcome("?"), True, UnknownOutcome),
        (Unreachable(), False, NoLeader),
        (NoLeader(), True, NoLeader),
        (raft.NotLeader(), True, NoLeader),
    ],
)
async def test_only_a_write_that_may_have_arrived_has_an_unknown_outcome(
    error: Exception, write: bool, expected: type[NodeError]
) -> None:
    with pytest.raises(expected):
        await Route("s2", error).run(write=write)


@pytest.mark.parametrize("first", [Unreachable(), TimedOut(), raft.UnknownOutcome("?")])
async def test_a_full_queue_does_not_undo_an_attempt_that_may_have_arrived(first: Exception) -> None:
    route = Route("s1", first, raft.TooBusy("full"))
    with pytest.raises(UnknownOutcome):
        await route.run(timeout_s=5)
    route = Route("s1", first, raft.TooBusy("full"))
    with pytest.raises(Busy):
        await route.run(timeout_s=5, write=False)


async def test_a_stopped_server_does_not_undo_an_attempt_that_may_have_arrived() -> None:
    route = Route("s1", raft.UnknownOutcome("?"), raft.Stopped("the disk failed"))
    cast(Any, route.replica).failure = "the disk failed"
    with pytest.raises(UnknownOutcome):
        await route.run(timeout_s=5)


async def test_an_undialable_leader_means_the_write_was_not_sent() -> None:
    route = Route("s2", b"never")
    route.peers.unreachable.add("s2")
    with pytest.raises(NoLeader):
        await route.run()
    assert route.attempts == []


async def test_a_request_waits_for_a_leader_and_is_sent_as_soon_as_one_is_elected() -> None:
    route = Route(None, b"done")
    running = asyncio.ensure_future(route.run(timeout_s=30))
    await asyncio.sleep(0)
    assert route.attempts == []
    route.replica.elect("s3")
    assert await running == b"done"
    assert route.attempts == ["s3"]
    assert route.peers.kept == ["s3"], "what waits for an older leader is broken off"


async def test_a_forwarded_request_is_not_forwarded_again() -> None:
    route = Route("s2", b"done")
    with pytest.raises(NoLeader):
        await route.run(forwarded=True, timeout_s=5)
    assert route.peers.asked == []


async def test_servers_that_are_down_are_reported_quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader_route, "NO_QUORUM_WAIT_S", 0.05)
    down: set[str] = {"s3"}
    route = Route(None, b"")
    route.route = LeaderRoute(cast(Any, route.replica), cast(Any, route.peers), unreachable=lambda for_s: down)
    assert route.route.lost_quorum() == ""

    def not_started() -> tuple[Member, ...]:
        raise raft.Stopped("it has not started")

    with monkeypatch.context() as patched:
        patched.setattr(route.replica, "members", not_started)
        assert route.route.lost_quorum() == ""
    down.add("s2")
    with pytest.raises(NoLeader, match="2 of 3 servers are down: s2, s3"):
        await route.run(timeout_s=PATIENCE_S)


async def test_a_revocation_between_two_attempts_leaves_the_outcome_unknown() -> None:
    with pytest.raises(UnknownOutcome):
        await Route("s2", Unreachable(), OutdatedToken()).run(timeout_s=5)
    with pytest.raises(OutdatedToken):
        await Route("s2", NoLeader(), OutdatedToken()).run(timeout_s=5)


async def test_a_denial_after_an_attempt_that_may_have_succeeded_leaves_the_outcome_unknown() -> None:
    denial = Refused("the instance is gone, so this needs node:write", http_status=403)
    with pytest.raises(UnknownOutcome):
        await Route("s2", Unreachable(), denial).run(timeout_s=5)
    with pytest.raises(Refused):
        await Route("s2", NoLeader(), denial).run(timeout_s=5)
