"""An ACME server whose failures and delays a test chooses. Unlike Pebble 2.4, it supports ARI."""

import base64
import json
import ssl
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from aiohttp import web

from tests.support.gateways.ingress import certificate_for, stored


def problem(status: int, kind: str, retry_after: str = "") -> web.Response:
    """Return an ACME error response."""
    headers = {"Retry-After": retry_after} if retry_after else {}
    return web.json_response({"type": f"urn:ietf:params:acme:error:{kind}"}, status=status, headers=headers)


def _decoded(part: str) -> Any:
    return json.loads(base64.urlsafe_b64decode(part + "==")) if part else None


class ScriptedCa:
    """Serves one order, whose hosts are authorized already. Endpoints are named by their path."""

    def __init__(self) -> None:
        self.url = ""
        self.identity = certificate_for("127.0.0.1")
        self.chain = certificate_for("shop.example").certificate
        self.has_ari = True
        self.script: dict[str, list[web.Response]] = defaultdict(list)
        """By endpoint, the responses to send before the normal one."""
        self.after_finalize: list[web.Response] = []
        """The responses to polls of the finalized order, before it is valid."""
        self.payloads: dict[str, list[Any]] = defaultdict(list)
        """By endpoint, the payloads of the signed requests."""
        self._nonces_sent = 0
        self._nonce = ""

    async def handle(self, request: web.Request) -> web.Response:
        """Respond to a request. A signed one must use the latest nonce."""
        endpoint = request.match_info["endpoint"]
        if request.method == "POST":
            body = await request.json()
            assert _decoded(body["protected"])["nonce"] == self._nonce
            self.payloads[endpoint].append(_decoded(body["payload"]))
        response = self.script[endpoint].pop(0) if self.script[endpoint] else self._normal(endpoint)
        self._nonces_sent += 1
        response.headers["Replay-Nonce"] = self._nonce = f"nonce-{self._nonces_sent}"
        return response

    def _normal(self, endpoint: str) -> web.Response:
        match endpoint:
            case "directory":
                names = ["newNonce", "newAccount", "newOrder", *(["renewalInfo"] if self.has_ari else [])]
                return web.json_response({name: f"{self.url}/{name}" for name in names})
            case "newAccount":
                return web.json_response({}, status=201, headers={"Location": f"{self.url}/account"})
            case "newOrder":
                return web.json_response(
                    {"authorizations": []}, status=201, headers={"Location": f"{self.url}/order"}
                )
            case "order" if not self.payloads["finalize"]:
                return web.json_response({"status": "ready", "finalize": f"{self.url}/finalize"})
            case "order" if self.after_finalize:
                return self.after_finalize.pop(0)
            case "order":
                return web.json_response({"status": "valid", "certificate": f"{self.url}/certificate"})
            case "certificate":
                return web.Response(text=self.chain)
            case _:
                return web.json_response({})


@asynccontextmanager
async def scripted_ca(folder: Path) -> AsyncIterator[ScriptedCa]:
    """Run a scripted ACME server on loopback."""
    ca, app = ScriptedCa(), web.Application()
    app.router.add_route("*", "/{endpoint}", ca.handle)
    files = stored(ca.identity, folder)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.certificate, files.private_key)
    runner = web.AppRunner(app)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=context).start()
        ca.url = f"https://127.0.0.1:{runner.addresses[0][1]}"
        yield ca
    finally:
        await runner.cleanup()
