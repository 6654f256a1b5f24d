"""The fast path for writes produces the same commands and responses as the handlers."""

from __future__ import annotations

import asyncio
import json
import uuid
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from node.api.http.app import create_app, create_runner
from node.api.http.endpoints.plain_writes import PLAIN_WRITES
from node.api.http.endpoints.table import all_routes
from node.api.http.requests.context import HttpOptions
from node.api.http.server.front.listener import HttpListener
from node.backend.fairness.large_writes import SMALL_BYTES_MAX
from node.backend.interface import Applied, Rejection
from node.errors import BadRequest, Busy, NodeError, NoLeader, Refused, TimedOut, UnknownOutcome
from raftstate.state import commands as c
from tests.support.acl import ROOT, guarded, token_with
from tests.support.http_api import Node, eventually, serving
from tests.support.promises import PATIENCE_S
from tests.support.raw_http import RawAnswer, RawClient

HOST = b"Host: 127.0.0.1:8500\r\n"
WEB = {"Node": "n2", "Address": "10.0.0.2", "Service": {"ID": "web-1", "Service": "web", "Port": 80}}
CHECK = {"Node": "n2", "Address": "10.0.0.2", "Check": {"CheckID": "c", "ServiceID": "web-1", "Status": "warning"}}


def request(path: str, body: object, *, method: str = "PUT", more: bytes = b"") -> bytes:
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    return f"{method} {path} HTTP/1.1\r\n".encode() + HOST + more + b"Content-Length: %d\r\n\r\n" % len(data) + data


def count_handlers(node: Node) -> list[Any]:
    """Commands that come by way of a handler from now on."""
    seen: list[Any] = []
    apply = node.backend.apply

    async def counted(command: Any, **kwargs: Any) -> Any:
        seen.append(command)
        return await apply(command, **kwargs)

    node.backend.apply = counted  # type: ignore[method-assign]
    return seen


async def ask(client: RawClient, data: bytes) -> RawAnswer:
    client.send(data)
    return await client.answer()


BODIES: list[dict[str, Any]] = [
    WEB, CHECK, {"Node": "n3", "Address": "10.0.0.3", "NodeMeta": {"a": "b"}, "ID": str(uuid.UUID(int=7))},
    {"node": "n4", "address": "x", "service": {"service": "lower", "tags": ["a"], "weights": {"passing": 3}}},
    WEB | {"Service": {"Service": "p", "Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "web"}}},
    WEB | {"Service": {"Service": "all", "Tags": ["x", "y"], "Meta": {"k": "v"}, "EnableTagOverride": True}},
    {"Node": "n2", "SkipNodeUpdate": True, "Checks": [{"Name": "only a name"}, {"CheckID": "other"}]},
    {"Node": "n2", "Address": "y", "Service": None, "Check": None, "Namespace": ""},
]  # fmt: skip


@pytest.mark.parametrize("body", BODIES)
async def test_a_registration_builds_the_same_command_as_its_handler(tmp_path: Path, body: dict[str, Any]) -> None:
    async with serving(tmp_path) as node, await RawClient.open(node.port) as client:
        await ask(client, request("/v1/catalog/register", WEB))
        handled = count_handlers(node)
        begun = len(node.backend.applied)
        quick = await ask(client, request("/v1/catalog/register", body))
        assert not handled
        plain = await ask(client, request("/v1/catalog/register?x", body))
        assert len(handled) == 1
        first, second = node.backend.applied[begun:]
        assert first == second
        assert (quick.stable(), quick.status) == (plain.stable(), 200)


@pytest.mark.parametrize("value", [b"", b"v", b"\x00" * 60_000])
async def test_only_a_large_value_needs_the_handler(tmp_path: Path, value: bytes) -> None:
    async with serving(tmp_path) as node, await RawClient.open(node.port) as client:
        handled = count_handlers(node)
        quick = await ask(client, request("/v1/kv/a/b", value))
        assert bool(handled) == (len(value) > SMALL_BYTES_MAX)
        handled.clear()
        assert quick.body == b"true"
        command = node.backend.applied[-1]
        plain = await ask(client, request("/v1/kv/a/b?x", value))
        assert (handled, quick.stable()) == ([command], plain.stable())
        assert command.value == value


async def test_with_access_control_a_permitted_write_needs_no_handler(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node, await RawClient.open(node.port) as client:
        some = await token_with(node.backend, 'key_prefix "a/" { policy = "write" }')
        catalog = 'service_prefix "" { policy = "write" } node_prefix "" { policy = "write" }'
        every = await token_with(node.backend, catalog)

        async def put(path: str, token: str, body: object = b"v") -> int:
            header = f"X-Consul-Token: {token}\r\n".encode() if token else b""
            return (await ask(client, request(path, body, more=header))).status

        assert await put("/v1/kv/a/0", some) == 200, "the token is known from now on"
        handled = count_handlers(node)
        assert [await put("/v1/kv/a/1", some), await put("/v1/kv/b", ROOT)] == [200, 200]
        assert [await put("/v1/catalog/register", token, WEB) for token in (ROOT, every)] == [200, 200]
        assert not handled
        refused = [("/v1/kv/b", some), ("/v1/kv/a/1", ""), ("/v1/kv/a/1", str(uuid.uuid4()))]
        assert [await put(*one) for one in refused] == [403] * 3
        assert await put("/v1/catalog/register", some, WEB) == 403, "what that needs depends on the catalog"
        for row in (await node.backend.query("acl.tokens")).value:
            await node.backend.apply(c.DeleteToken(row["AccessorID"]))
        assert await put("/v1/kv/a/1", some) == 403, "the token was deleted"


THEIR_HANDLERS = [
    request("/v1/kv/a?flags=1", b"v"), request("/v1/kv/a%62", b"v"), request("/v1/kv/a", b"", method="DELETE"),
    request("/v1/kv/a", b"v", more=b"X-Lictor-Request-Id: 12345678\r\n"),
    request("/v1/catalog/register?dc=dc1", WEB), request("/v1/catalog/deregister", {"Node": "n2"}),
    request("/v1/kv/a", b"v", more=b"Origin: http://127.0.0.1\r\n".replace(b"127.0.0.1", b"evil.example")),
    request("/v1/kv/a", b"v", more=b"Sec-Fetch-Site: cross-site\r\n"), request("/v1/kv/", b"v"),
    request("/v1/kv/a", b"v").replace(b"127.0.0.1:8500", b"evil.example"), request("/v1/kv/a", b"v", method="POST"),
    request("/v1/catalog/register", {"Node": "x"}), request("/v1/catalog/register", b"{"),
    request("/v1/catalog/register", {"Node": "x", "Address": "y", "Service": {"Port": 1}}),
    request("/v1/kv/a", b"v" * 2000), request("/v1/catalog/register", WEB | {"NodeMeta": {"x": "y" * 3000}}),
]  # fmt: skip


@pytest.mark.parametrize("data", THEIR_HANDLERS)
async def test_a_write_with_parameters_or_headers_runs_its_handler(tmp_path: Path, data: bytes) -> None:
    options = HttpOptions(kv_value_bytes_max=1000, body_bytes_max=2500)
    async with serving(tmp_path, http_options=options) as node:
        begun = []

        def submit(command: Any, told: Any, *caller: str) -> bool:
            begun.append(command)
            return False

        node.backend.submit = submit  # type: ignore[method-assign]
        for _ in range(2):  # headers are judged once
            async with await RawClient.open(node.port) as client:
                answer = await ask(client, data)
            assert answer.status in (200, 400, 403, 405, 413), answer
            assert not begun


OUTCOMES: list[Applied | NodeError] = [
    Applied(7, True), Applied(7, False), Applied(7, {"a": 1}),
    Applied(7, None, Rejection("conflict", "there is another", 409)), NoLeader(), NoLeader("who knows"),
    UnknownOutcome(), Busy("too much"), TimedOut("too late"), BadRequest("no"), Refused("no", http_status=418),
]  # fmt: skip


@pytest.mark.parametrize("outcome", OUTCOMES)
async def test_each_outcome_gets_the_same_response_as_from_the_handler(
    tmp_path: Path, outcome: Applied | NodeError
) -> None:
    async with serving(tmp_path) as node, await RawClient.open(node.port) as client:

        async def apply(command: Any, **_: Any) -> Any:
            if isinstance(outcome, NodeError):
                raise outcome
            return outcome

        def submit(command: Any, told: Any, *caller: str) -> bool:
            asyncio.get_running_loop().call_soon(told, outcome)
            return True

        node.backend.apply, node.backend.submit = apply, submit  # type: ignore[method-assign]
        for path, body in (("/v1/kv/a", b"v"), ("/v1/catalog/register", WEB)):
            quick = await ask(client, request(path, body))
            plain = await ask(client, request(path + "?x", body))
            assert quick.stable() == plain.stable()


def hold(node: Node) -> list[Any]:
    """Have writes begin, and wait in this list to be told their outcome."""
    waiting: list[Any] = []

    def submit(command: Any, told: Any, *caller: str) -> bool:
        waiting.append(told)
        return True

    node.backend.submit = submit  # type: ignore[method-assign]
    return waiting


async def test_pipelined_writes_are_answered_in_order(tmp_path: Path) -> None:
    async with serving(tmp_path) as node, await RawClient.open(node.port) as client:
        waiting = hold(node)
        client.send(request("/v1/kv/a", b"1") + request("/v1/kv/b", b"2"))
        await eventually(lambda: waiting)
        assert len(waiting) == 1
        waiting.pop()(Applied(1, False))
        assert (await client.answer()).body == b"false"
        await eventually(lambda: waiting)
        waiting.pop()(Applied(2, True))
        assert (await client.answer()).body == b"true"


async def test_a_write_is_applied_although_its_client_disconnects(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        front: HttpListener = node.runner.listener
        waiting = hold(node)
        async with await RawClient.open(node.port) as client:
            client.send(request("/v1/kv/a", b"1"))
            await eventually(lambda: waiting)
        await eventually(lambda: not front.connections)
        waiting.pop()(Applied(1, True))
        assert front.writes is not None
        await asyncio.wait_for(front.writes.drain(3600), PATIENCE_S)


async def test_a_write_in_progress_is_answered_during_shutdown(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        waiting = hold(node)
        async with await RawClient.open(node.port) as client, await RawClient.open(node.port) as idle:
            client.send(request("/v1/kv/a", b"1"))
            await eventually(lambda: waiting)
            ending = asyncio.create_task(node.runner.listener.shutdown(5))
            assert await idle.ended() == b""
            waiting.pop()(Applied(1, True))
            answer = await client.answer()
            assert (answer.status, answer.body, answer.header("Connection")) == (200, b"true", "close")
            assert await client.ended() == b""
            await ending


async def test_shutdown_does_not_wait_long_for_a_write_without_an_outcome(tmp_path: Path) -> None:
    async with serving(tmp_path) as node, await RawClient.open(node.port) as client:
        waiting = hold(node)
        client.send(request("/v1/kv/a", b"1"))
        await eventually(lambda: waiting)
        await node.runner.listener.shutdown(0.05)
        assert await client.ended() == b""
        waiting.pop()(NoLeader())


async def test_the_fast_path_of_writes_is_off_behind_an_unknown_middleware(tmp_path: Path) -> None:
    @web.middleware
    async def asks_for_tokens(request: web.Request, handler: Any) -> web.StreamResponse:
        return web.Response(status=403)

    async with serving(tmp_path) as node:
        assert node.runner.listener.writes is not None
        app = create_app(node.backend, node.agent)
        app.middlewares.append(asks_for_tokens)
        runner = create_runner(app)
        await runner.setup()
        assert runner.listener.writes is None
        await runner.cleanup()


def test_every_fast_write_has_a_route() -> None:
    routes = {(method, route.path.replace(":.*", "")) for route in all_routes() for method in route.methods}
    assert set(PLAIN_WRITES) <= routes
