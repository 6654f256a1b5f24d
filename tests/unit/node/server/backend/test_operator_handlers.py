"""Operator commands are safe to retry when their response is lost in a leader change."""

from dataclasses import dataclass, field
from typing import Any, cast

import msgspec
import pytest

from node.backend.protocol.operator_rpcs import RotateRoot
from node.backend.protocol.wire import OperatorRequest
from node.errors import NodeError, Refused, TimedOut, UnknownOutcome, Unreachable
from node.observability.audit_log.events import Events
from node.server.backend.dead_servers import DeadServers
from node.server.backend.leader_route import LeaderRoute
from node.server.backend.operator_handlers import OperatorHandlers
from raftstate.state.machine import StateMachine
from tests.support.api.leader_route import FakePeers, FakeReplica
from tests.support.api.server_parts import actors


class Replica(FakeReplica):
    def __init__(self, leader: str) -> None:
        super().__init__(leader)
        self.transfers: list[str | None] = []
        self.membership = self

    def members(self) -> tuple[Any, ...]:
        return tuple(msgspec.structs.replace(member, voter=True) for member in super().members())

    async def transfer_leadership(self, to: str | None) -> None:
        self.transfers.append(to)


@dataclass
class Leader:
    """A connection to another server, which leads until the first request: its answer is lost."""

    replica: Replica
    then: str
    error: NodeError
    params: list[dict[str, Any]] = field(default_factory=list)

    @property
    def peer(self) -> Any:
        return self

    node = "s2"

    async def call(self, method: str, body: bytes, timeout_s: float) -> bytes:
        self.params.append(msgspec.msgpack.decode(body, type=OperatorRequest).params)
        if len(self.params) > 1:
            return msgspec.msgpack.encode(None)
        self.replica.elect(self.then)
        raise self.error


class Peers(FakePeers):
    leader: Leader

    async def get(self, node: str, address: str) -> Any:
        return self.leader


class Rotations:
    """The authority as far as it is asked here."""

    def __init__(self) -> None:
        self.ids: list[str] = []

    async def rotate(self, request: RotateRoot) -> None:
        self.ids.append(request.request_id)


def handlers(then: str, error: NodeError) -> tuple[OperatorHandlers, Replica, Leader, Rotations]:
    replica, peers, authority = Replica("s2"), Peers(), Rotations()
    peers.leader = Leader(replica, then, error)
    route = LeaderRoute(cast(Any, replica), cast(Any, peers))
    made = OperatorHandlers(
        cast(Any, replica),
        route,
        cast(Any, None),
        cast(Any, None),
        cast(Any, None),
        Events(actors(), None),
        cast(Any, None),
        health=dict,
        autopilot=dict,
        dead_servers=lambda: DeadServers(lambda: StateMachine().store, cast(Any, None)),
    )
    made.add(RotateRoot, authority.rotate)
    return made, replica, peers.leader, authority


@pytest.mark.parametrize("error", [Unreachable(), TimedOut(), UnknownOutcome()])
async def test_a_transfer_with_a_lost_response_is_not_reversed(error: NodeError) -> None:
    made, replica, leader, _ = handlers("s1", error)
    await made.run(OperatorRequest("raft.transfer_leader"))
    assert len(leader.params) == 1
    assert replica.transfers == [], "s1 leads since: leadership has moved"


async def test_the_new_leader_learns_which_server_was_asked_before() -> None:
    made, _, leader, _ = handlers("s3", Unreachable())
    await made.run(OperatorRequest("raft.transfer_leader"))
    assert [params.get("asked") for params in leader.params] == [None, "s2"]
    there, new, _, _ = handlers("s1", Unreachable())
    new.elect("s1")
    await there.run(OperatorRequest("raft.transfer_leader", leader.params[1], forwarded=True))
    assert new.transfers == []
    await there.run(OperatorRequest("raft.transfer_leader", {"asked": "s1"}, forwarded=True))
    assert new.transfers == [None], "whoever was asked and still leads hands over"


async def test_a_transfer_to_a_named_server_is_retried_until_it_leads() -> None:
    made, replica, _, _ = handlers("s1", Unreachable())
    await made.run(OperatorRequest("raft.transfer_leader", {"id": "s3"}))
    assert replica.transfers == ["s3"]


async def test_a_retried_rotation_keeps_its_request_id() -> None:
    made, _, leader, authority = handlers("s1", Unreachable())
    await made.run(OperatorRequest("ca.rotate"))
    assert authority.ids == [leader.params[0]["request_id"]]


async def test_a_retried_removal_succeeds_if_the_lost_attempt_removed_the_server() -> None:
    made, _, leader, _ = handlers("s1", Unreachable())
    await made.run(OperatorRequest("raft.remove_peer", {"id": "s9"}))
    assert len(leader.params) == 1
    made, replica, _, _ = handlers("s1", Unreachable())
    replica.elect("s1")
    with pytest.raises(Refused, match="no such server"):
        await made.run(OperatorRequest("raft.remove_peer", {"id": "s9"}))
