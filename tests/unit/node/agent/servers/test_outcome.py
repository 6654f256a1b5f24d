"""How a client agent reports a write whose attempts had different outcomes, and a rejected blocking query."""

import asyncio
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from node.agent.servers import retry_budget
from node.agent.servers.backend import RpcBackend
from node.backend.protocol.declarations import OperatorRpc, call_operator
from node.backend.protocol.operator_rpcs import (
    Login,
    LoginCallback,
    LoginUrl,
    RemoveDatacenter,
    TransferLeader,
    WriteAcl,
)
from node.backend.protocol.peering_rpcs import Establish
from node.backend.protocol.replication_rpcs import Promote
from node.backend.protocol.wire import OperatorRequest
from node.errors import Busy, NodeError, NoLeader, NotApproved, OutdatedToken, Refused, UnknownOutcome, Unreachable
from node.security.login import fetch
from raftstate.model.levels import LEVEL
from raftstate.model.rows.auth_method import AuthMethod
from raftstate.model.wire import to_msgpack
from raftstate.state.commands import KVSet, SessionDestroy, UpsertAuthMethod
from tests.support.nodes.bare_parts import rpc_backend
from tests.support.promises import PATIENCE_S


class Link:
    """A link to servers that answer by a script, the last line for ever."""

    server = "server-1"
    level = LEVEL
    leader = SimpleNamespace(connection_for_call=lambda: None)

    def __init__(self, *script: NodeError) -> None:
        self.script = list(script)
        self.bodies: list[bytes] = []
        self.timeout_s = 0.0

    async def connection(self, timeout_s: float) -> Link:
        return self

    async def call(self, method: str, body: bytes, timeout_s: float) -> bytes:
        self.bodies.append(body)
        self.timeout_s = timeout_s
        raise self.script.pop(0) if len(self.script) > 1 else self.script[0]


def backend(*script: NodeError) -> RpcBackend:
    return backend_on(Link(*script))


def backend_on(link: Link) -> RpcBackend:
    return rpc_backend(link)


async def test_a_full_queue_does_not_undo_an_attempt_that_may_have_arrived() -> None:
    with pytest.raises(UnknownOutcome):
        await backend(Unreachable(), Busy("full")).apply(KVSet(key="k", value=b"v"), timeout_s=10)


async def test_a_full_queue_alone_is_reported_as_busy() -> None:
    with pytest.raises(Busy):
        await backend(Busy("full")).apply(KVSet(key="k", value=b"v"), timeout_s=10)


@pytest.mark.parametrize("rpc", [TransferLeader(), Establish("east", "token"), RemoveDatacenter("dc2"), Promote()])
async def test_an_rpc_that_cannot_be_repeated_is_sent_once(rpc: OperatorRpc[Any]) -> None:
    link = Link(Unreachable(), Refused("the second attempt"))
    with pytest.raises(UnknownOutcome):
        await call_operator(backend_on(link), rpc)
    assert len(link.bodies) == 1


async def test_a_transfer_to_a_named_server_is_sent_again() -> None:
    link = Link(Unreachable(), Refused("the second attempt"))
    with pytest.raises(Refused):
        await backend_on(link).operator("raft.transfer_leader", {"id": "server-2"})


@pytest.mark.parametrize(
    "rpc",
    [
        Login("k8s", "jwt"),
        LoginUrl("sso", "http://localhost/"),
        LoginCallback("sso", "state", "code"),
        WriteAcl("token", to_msgpack(UpsertAuthMethod(AuthMethod("sso", "oidc"))), "id"),
    ],
)
async def test_a_server_has_time_to_report_an_identity_provider_that_does_not_respond(rpc: OperatorRpc[Any]) -> None:
    link = Link(Refused("the provider did not respond"))
    with pytest.raises(Refused, match="the provider"):
        await call_operator(backend_on(link), rpc)
    assert link.timeout_s > 3 * fetch.TIMEOUT_S  # discovery, the code exchange and the keys


@pytest.mark.parametrize("params", [None, {"request_id": ""}])
async def test_a_rotation_is_retried_with_the_same_request_id(params: dict[str, str] | None) -> None:
    link = Link(Unreachable(), Refused("the second attempt"))
    with pytest.raises(Refused):
        await backend_on(link).operator("ca.rotate", params)
    first, second = (msgspec.msgpack.decode(body, type=OperatorRequest).params["request_id"] for body in link.bodies)
    assert first == second != ""


async def test_a_wait_ends_when_the_servers_refuse_its_token() -> None:
    async with asyncio.timeout(PATIENCE_S):
        await backend(Unreachable(), Refused("ACL not found")).wait_for_change(
            "kv.get", {"key": "a"}, 1, 2 * PATIENCE_S
        )


@pytest.mark.parametrize(("error", "free_attempts"), [(Busy(), 1), (Unreachable(), 2)])
async def test_failing_reads_share_one_retry_budget(
    monkeypatch: pytest.MonkeyPatch, error: NodeError, free_attempts: int
) -> None:
    monkeypatch.setattr(retry_budget, "RETRIES_MAX", 5)
    monkeypatch.setattr(retry_budget, "RETRIES_PER_S", 0)
    link = Link(error)
    agent = backend_on(link)
    reads = (agent.query("kv.get", {"key": str(number)}) for number in range(20))
    assert await asyncio.gather(*reads, return_exceptions=True) == [error] * 20
    assert len(link.bodies) == 20 * free_attempts + 5


def test_time_and_successes_replenish_the_retry_budget() -> None:
    budget = retry_budget.RetryBudget()
    assert sum(budget.withdraw(100.0) for _ in range(1000)) == 200
    assert sum(budget.withdraw(101.0) for _ in range(1000)) == 10
    for _ in range(35):
        budget.record_success()
    assert sum(budget.withdraw(101.0) for _ in range(1000)) == 3


async def test_a_revocation_between_two_attempts_leaves_the_outcome_unknown() -> None:
    with pytest.raises(UnknownOutcome):
        await backend(Unreachable(), OutdatedToken()).apply(KVSet("k"))
    with pytest.raises(OutdatedToken):
        await backend(NoLeader(), OutdatedToken()).apply(KVSet("k"))


async def test_a_write_is_handed_back_only_if_no_attempt_can_have_applied_it() -> None:
    assert await backend(NoLeader(), NotApproved()).apply_if_permitted(SessionDestroy("id"), b"rules", None) is None
    with pytest.raises(UnknownOutcome):
        await backend(Unreachable(), NotApproved()).apply_if_permitted(SessionDestroy("id"), b"rules", None)
