"""RPC calls that servers refuse from client agents, whatever token they carry."""

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest

from node.backend.acl.agent_calls import RpcAuthorizer
from node.backend.acl.stored_rows import StoredRows
from node.backend.protocol.wire import ApplyRequest, OperatorRequest, QueryRequest, SubscribeRequest, encode
from node.backend.rpc.methods import Call
from node.errors import NodeError, Refused
from node.security.tls.contexts import Peer
from raftstate.model.levels import LEVEL
from raftstate.model.rows.acl import Token
from raftstate.model.rows.certificates import CARoot
from raftstate.model.wire import to_msgpack
from raftstate.state import commands as c
from tests.support.api.server_parts import server_rpc

AGENT, SERVER = Peer("client-1", "client", "dc1"), Peer("server-2", "server", "dc1")


class Reached(NodeError):
    """The request got past who may ask."""


class Anything:
    """Whatever stands behind the methods: to reach it is to have been let through."""

    def __getattr__(self, name: str) -> Any:
        raise Reached(name)


async def ask(method: str, body: object, peer: Peer) -> None:
    """Put one request before a server as ``peer``. Raises Refused, or Reached."""
    anything = cast(Any, Anything())
    rpc = server_rpc(anything, anything, anything, anything, None)
    call = Call(peer, encode(body), asyncio.get_running_loop().time() + 5)
    if method == "feed":
        rpc.feed(call, cast(Any, None))
    elif method == "subscribe":
        async for _ in rpc.subscribe(call):
            pass
    else:
        await (rpc.methods.unary.get(method) or getattr(rpc, method))(call)


def written(command: object) -> ApplyRequest:
    return ApplyRequest("request-1", msgspec.Raw(to_msgpack(command)))


@pytest.mark.parametrize(
    ("method", "body"),
    [
        ("apply", written(c.AddCARoot(CARoot(id="r", name="r", root_cert="pem"), b"sealed"))),
        ("apply", written(c.RetireCARoot("r"))),
        ("apply", written(c.ForgetRequests("2030-01-01T00:00:00+00:00"))),
        ("apply", written(c.UpsertToken(Token(accessor_id="a", secret_hash="0" * 64)))),
        ("apply", written(c.DeleteToken("a"))),
        ("query", QueryRequest("internal.ca_signing_material", {})),
        ("query", QueryRequest("internal.ca_signing_material", {}, mode="stale")),
        ("query", QueryRequest("internal.ca_signing_material", {}, forwarded=True)),
        ("query", QueryRequest("acl.tokens", {})),
        ("subscribe", SubscribeRequest("internal.ca_signing_material", {}, level=LEVEL)),
        ("feed", SubscribeRequest("internal.ca_signing_material", {}, level=LEVEL)),
        ("operator", OperatorRequest("raft.add_peer", {"id": "mine", "address": "10.0.0.9:8300"})),
    ],
    ids=lambda value: type(value).__name__ if not isinstance(value, str) else value,
)
async def test_agents_cannot_call_server_only_methods(method: str, body: object) -> None:
    with pytest.raises(Refused, match="is for servers only: client-1 has a client certificate") as caught:
        await ask(method, body, AGENT)
    assert caught.value.http_status == 403
    with pytest.raises(Reached):
        await ask(method, body, SERVER)


@pytest.mark.parametrize(
    ("method", "body"),
    [
        ("apply", written(c.KVSet(key="k", value=b"v"))),
        ("query", QueryRequest("acl.token", {"secret_hash": "0" * 64}, mode="stale")),
        ("operator", OperatorRequest("raft.remove_peer", {"id": "server-9"})),
    ],
)
async def test_agents_can_call_the_methods_that_local_commands_need(method: str, body: object) -> None:
    with pytest.raises(Reached):
        await ask(method, body, AGENT)


@pytest.mark.parametrize("rpc_name", ["external.assigned", "external.remove", "external.result"])
async def test_an_agent_reports_on_external_nodes_only_as_itself_and_needs_no_token(rpc_name: str) -> None:
    asked: list[dict[str, Any]] = []

    class Handlers:
        async def run(self, request: OperatorRequest) -> bytes:
            asked.append(request.params)
            return b""

    async def no_state(query: str, params: dict[str, Any]) -> Any:
        raise Reached(query)

    anything = cast(Any, Anything())
    access = RpcAuthorizer(anything, StoredRows(no_state))
    rpc = server_rpc(SimpleNamespace(writes=SimpleNamespace()), cast(Any, Handlers()), anything, anything, access)
    body = OperatorRequest(rpc_name, {"by": "client-2"}, token="")
    await rpc.operator(Call(AGENT, encode(body), asyncio.get_running_loop().time() + 5))
    assert asked == [{"by": "client-1"}]
