"""A key that its issuer has revoked stops being valid, for sidecars and for logins."""

import json
from pathlib import Path
from typing import Any

import jwt
import pytest
from aiohttp import web

from node.agent.proxy_config.key_sets import KeySets
from node.errors import Refused
from node.security.login import fetch
from node.security.login.provider import Provider
from raftstate.entries.kinds.jwt_provider import KeySource, RemoteKeys
from raftstate.model.rows.auth_method import AuthMethod, MethodConfig
from tests.support.promises import eventually
from tests.support.trust.https_server import TLS, answering
from tests.support.trust.provider import Signer

OLD, NEW = Signer(), Signer()
WITHDRAWALS = {
    "empty": [],
    "null": None,
    "symmetric": [{"kty": "oct", "k": "c2VjcmV0"}],
    "unknown type": [{"kty": "future"}],
    "for encryption": [OLD.jwk() | {"use": "enc"}],
    "damaged beside a new one": [{"kty": "RSA", "n": "AA", "e": "AA"}, "text", NEW.jwk()],
}
each_withdrawal = pytest.mark.parametrize("keys", WITHDRAWALS.values(), ids=WITHDRAWALS)


class Issuer:
    def __init__(self) -> None:
        self.document: dict[str, Any] = {"keys": [OLD.jwk()]}
        self.status, self.requests = 200, 0

    async def respond(self, request: web.Request) -> web.Response:
        self.requests += 1
        return web.json_response(self.document, status=self.status)


@each_withdrawal
async def test_sidecars_lose_the_key_and_a_restart_does_not_bring_it_back(tmp_path: Path, keys: Any) -> None:
    issuer, sets = Issuer(), KeySets(tmp_path)

    def on_disk() -> bool:
        try:
            return any(OLD.id in path.read_text() for path in tmp_path.glob("*.json"))
        except FileNotFoundError:  # the file is being replaced
            return on_disk()

    async with answering(issuer.respond) as url:
        held = sets.acquire(KeySource(remote=RemoteKeys(str(url))))
        await eventually(on_disk)
        issuer.document = {"keys": keys}
        held.request_refetch()
        await eventually(lambda: OLD.id not in held.text and not on_disk())
        assert bool(held.text) != bool(held.problem)
        await sets.close()


async def test_a_response_that_is_not_a_key_set_revokes_nothing(tmp_path: Path) -> None:
    issuer, sets = Issuer(), KeySets(tmp_path)
    private = json.loads(jwt.algorithms.RSAAlgorithm.to_jwk(OLD.key))
    issuer.document = {"keys": [OLD.jwk() | private]}
    async with answering(issuer.respond) as url:
        held = sets.acquire(KeySource(remote=RemoteKeys(str(url))))
        await eventually(lambda: held.text)
        issuer.document = {"error": "maintenance"}
        await eventually(lambda: held.request_refetch() or issuer.requests > 2)
        assert OLD.id in held.text
        assert private["d"] not in held.text
        await sets.close()


@each_withdrawal
async def test_logins_lose_the_key_and_get_the_next_one_at_once(keys: Any) -> None:
    issuer = Issuer()
    async with answering(issuer.respond) as url:
        provider = Provider(AuthMethod("sso", "jwt", config=MethodConfig(jwks_url=str(url))))
        assert await provider.claims(OLD.token())
        issuer.document = {"keys": keys}
        for signer in (Signer(), OLD):  # an unknown key has the set fetched again
            with pytest.raises(Refused, match="not signed by a known key"):
                await provider.claims(signer.token())
        issuer.document = {"keys": [NEW.jwk()]}
        assert await provider.claims(NEW.token())


async def test_a_failed_fetch_does_not_extend_the_life_of_keys() -> None:
    issuer, now_s = Issuer(), 0.0
    async with answering(issuer.respond) as url:
        document = fetch.Document(url, TLS, lambda: now_s)
        held = await document.get()
        now_s, issuer.status = fetch.CACHE_TTL_S, 503
        assert await document.get() is held
        now_s, issuer.status, issuer.document = now_s + fetch.RETRY_S, 200, {"keys": []}
        assert await document.get() == {"keys": []}
