"""``lictor why``, ``top`` and ``sidecars`` do not report what ACLs hide as absent."""

import asyncio
import io
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path

import pytest

from cli.commands.observe import top
from cli.main import main
from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.api.http_api import Node

NODES = 'node_prefix "" { policy = "read" }\n'
HIDDEN, NOT_REGISTERED, NO_SIDECAR = 27, 10, 12


async def lictor(node: Node, token: str, *words: str) -> tuple[int, str]:
    with redirect_stdout(io.StringIO()) as output, redirect_stderr(output):
        code = await asyncio.to_thread(main, [*words, "-http-addr", node.url, *(("-token", token) if token else ())])
    return code, output.getvalue()


async def reader(node: Node, *services: str, rules: str = "") -> str:
    return await token_with(node.backend, rules + "\n".join(f'service "{s}" {{ policy = "read" }}' for s in services))


async def register(node: Node, service: str, host: str, *, sidecar: bool = True) -> None:
    target = {"DestinationServiceName": service, "DestinationServiceID": service}
    proxy = {"Kind": "connect-proxy", "Service": f"{service}-sidecar-proxy", "Port": 2, "Proxy": target}
    for row in ({"Service": service, "Port": 1}, *([proxy] if sidecar else ())):
        body = {"Node": host, "Address": "127.0.0.1", "Service": row}
        assert (await ask(node, "PUT", "/v1/catalog/register", ROOT, json=body))[0] == 200


async def test_why_names_the_missing_permission(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        await register(node, "web", "front")
        await register(node, "api", "secret-host")
        await register(node, "bare", "front", sidecar=False)
        front = 'node "front" { policy = "read" }\n'
        for source, services, rules, expected, words in (
            ("web", (), "", HIDDEN, "cannot see any instance of web: it needs node:read"),
            ("web", ("web-sidecar-proxy",), front, HIDDEN, "cannot see any instance of api: it needs node:read"),
            ("web", (), NODES, HIDDEN, "it needs service:read on web-sidecar-proxy"),
            ("wbe", (), "", NOT_REGISTERED, "wbe is not registered"),
            ("bare", ("bare-sidecar-proxy",), front, NO_SIDECAR, "has no running sidecar"),
        ):
            token = await reader(node, source, "api", *services, rules=rules)
            code, text = await lictor(node, token, "why", source, "api")
            assert (code, words in text, "secret-host" in text) == (expected, True, False), text
            assert ("none is registered" in text) == (expected == NO_SIDECAR), text


async def test_why_does_not_deny_the_route_of_a_hidden_gateway(tmp_path: Path) -> None:
    listener = {"Port": 8080, "Protocol": "tcp", "Services": [{"Name": "api"}]}
    gateway = {"Kind": "ingress-gateway", "Name": "edge", "Listeners": [listener]}
    async with guarded(tmp_path) as node:
        assert (await ask(node, "PUT", "/v1/config", ROOT, json=gateway))[0] == 200
        code, text = await lictor(node, await reader(node, "api"), "why", "api")
        assert (code, "service:read on the gateway" in text, "edge" in text) == (HIDDEN, True, False), text


async def test_top_and_sidecars_report_that_acls_hide_sidecars(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(top, "REPORT_WAIT_S", 1.0)
    async with guarded(tmp_path) as node:
        for words in (("top", "-once"), ("sidecars",)):
            code, text = await lictor(node, "", *words)
            assert (code, "service:read and node:read" in text, "No service has" in text) == (0, True, False), text
        assert "No service has a sidecar yet" in (await lictor(node, ROOT, "sidecars"))[1]
