"""JWT authentication through real sidecars, with a provider that rotates its keys."""

import asyncio
import json
from pathlib import Path

import pytest

from tests.support.apps.threads import serving_http
from tests.support.diagnosis.stand import Stand, stand
from tests.support.gateways.ingress import Mirror
from tests.support.promises import PATIENCE_S
from tests.support.trust.provider import Signer, provider

pytestmark = pytest.mark.external

__all__ = ["stand"]  # the fixture


async def curl(port: int, token: str = "") -> tuple[int, str]:
    """Ask with a token; return status and body."""
    login = ("-H", f"Authorization: Bearer {token}") if token else ()
    process = await asyncio.create_subprocess_exec(
        "curl", "-s", "--max-time", "20", "-w", "\n%{http_code}", *login, f"http://127.0.0.1:{port}/orders",
        stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    out, _ = await process.communicate()
    body, _, status = out.decode().rpartition("\n")
    return int(status), body


async def test_jwt_authentication_survives_key_rotation(
    stand: Stand,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    put = stand.node.put
    with serving_http(Mirror) as app:
        async with provider() as login:
            keys = {"Remote": {"URI": f"{login.url}/keys", "CacheDuration": "1h"}}
            claims = {"ClaimHeaders": [{"Name": "X-User", "Path": ["sub"]}]}
            entry = {"Kind": "jwt-provider", "Name": "login", "Issuer": login.url, "Audiences": ["api"]}
            await put("/v1/config", {**entry, "JSONWebKeySet": keys, "Forwarding": claims})
            await put("/v1/config", {"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
            sources = [{"Name": "web", "Action": "allow"}]
            needed = {"Providers": [{"Name": "login"}]}
            await put("/v1/config", {"Kind": "service-intentions", "Name": "api", "Sources": sources, "JWT": needed})
            await stand.register("web")
            await stand.register("api", app)
            async with stand.sidecar("api", app), stand.sidecar("web", upstreams="api") as web:
                port = web.ports.upstreams["api"]
                await stand.expect("nothing", "not verified: JWT in intention", "web", "api")

                async def expect(token: str, status: int, words: str) -> None:
                    found = (0, "")
                    try:
                        async with asyncio.timeout(PATIENCE_S):
                            while found[0] != status or words not in found[1]:
                                found = await curl(port, token)
                    except TimeoutError:
                        pytest.fail(f"expected {status}, {words!r}; got {found}")

                def signed(signer: Signer, **more: object) -> str:
                    return signer.token(**{"iss": login.url, "aud": "api"} | more)

                first = login.signer
                await expect(signed(first), 200, '"x-user": "jo"')
                for token, said in (
                    (signed(first, exp=1), "the token has expired"),
                    (signed(first, aud="shop"), "the token is for 'shop' (aud), and must be for 'api'"),
                    (signed(Signer()), "the token is signed by a key that its issuer does not publish"),
                    ("", "this request needs a token: send Authorization: Bearer TOKEN"),
                ):
                    status, body = await curl(port, token)
                    assert (status, said in json.loads(body)["error"]) == (401, True), body
                asked = "The intention from web to api requires a token for GET /orders"
                await stand.expect("token", f"api rejects requests from web: {asked}, and {said}", "web", "api")
                login.signer = Signer()
                assert (await curl(port, signed(login.signer)))[0] == 200, "the first request waits for the key"
                assert (await curl(port, signed(first)))[0] == 401
                kept = signed(login.signer)
            assert kept not in caplog.text
        async with stand.sidecar("api", app), stand.sidecar("web", upstreams="api") as web:
            port = web.ports.upstreams["api"]
            await expect(kept, 200, '"x-user": "jo"')  # the provider is away, and its keys are known
            await stand.expect("nothing", "not verified: JWT in intention", "web", "api")
