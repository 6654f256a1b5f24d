"""A new operator RPC takes one declaration and one handler, and nothing works without a declaration."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from node.backend.acl.queries import QUERIES, check_declared
from node.backend.acl.tokens import using_token
from node.backend.protocol.declarations import OPERATOR_READ, RPCS, Callers, OperatorRpc, Retry, Spec, call_operator
from node.errors import Refused
from tests.support.nodes.cluster import cluster

SECRET = "the-management-token"


@pytest.fixture(autouse=True)
def forget_made_up_rpcs() -> Iterator[None]:
    known = set(RPCS)
    yield
    for name in RPCS.keys() - known:
        del RPCS[name]


async def test_a_new_rpc_is_routed_and_authorized_as_declared(tmp_path: Path) -> None:
    class Greet(OperatorRpc[str], frozen=True):
        spec = Spec("made-up.greet", Callers.AGENTS, OPERATOR_READ, Retry.SAFE, on_leader=True, caller_field="node")
        node: str = ""

    (tmp_path / "token").write_text(SECRET)
    (tmp_path / "token").chmod(0o600)
    acls = f'acl_enabled = true\nacl_default_policy = "deny"\nacl_token_file = "{tmp_path / "token"}"\n'
    async with cluster(tmp_path, clients=1, extra=acls) as nodes:
        for name, server in nodes.servers.items():

            async def greet(rpc: Greet, server: str = name) -> str:
                return f"{server} greets {rpc.node}"

            server.backend.handlers.add(Greet, greet)
        leader, agent = await nodes.leader(), nodes.clients["client-1"].backend

        with pytest.raises(Refused, match="lacks permission 'operator:read'"):
            await call_operator(agent, Greet())
        with using_token(SECRET):
            assert await call_operator(agent, Greet("another-host")) == f"{leader.node.name} greets client-1"


def test_an_rpc_without_a_full_declaration_cannot_be_defined() -> None:
    with pytest.raises(TypeError, match="must declare its name, callers, permission and retry rule"):

        class Undeclared(OperatorRpc[None], frozen=True):
            pass

    with pytest.raises(TypeError, match="must declare its result type"):

        class Untyped(OperatorRpc, frozen=True):
            spec = Spec("made-up", Callers.SERVERS, None, Retry.SAFE)

    with pytest.raises(TypeError, match="has the same name as LeaderAddress"):

        class Twin(OperatorRpc[None], frozen=True):
            spec = Spec("status.leader", Callers.SERVERS, None, Retry.SAFE)


def test_a_query_without_a_declaration_is_named() -> None:
    with pytest.raises(TypeError, match=r"a QuerySpec: made-up\.list$"):
        check_declared([*QUERIES, "made-up.list"])
