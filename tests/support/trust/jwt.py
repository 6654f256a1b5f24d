"""A JWT provider, and requests with its tokens."""

import json
import time
from typing import Any

import pytest

from proxy.authz import JwtVerifier, Request
from proxy.authz.jwt import JwtRejected
from raftstate.model.rows.intention import Intention, with_jwt
from raftstate.model.rows.jwt import JwtRequirement, ProviderRef, SidecarJwtProvider
from tests.support.trust.provider import Signer

SIGNER = Signer()
ISSUER = "https://login.example.com"
ASKED = (JwtRequirement((ProviderRef("okta"),)),)


def provider(*signers: Signer, **fields: Any) -> SidecarJwtProvider:
    keys = json.dumps({"keys": [one.jwk() for one in signers or (SIGNER,)]})
    return SidecarJwtProvider(**{"name": "okta", "issuer": ISSUER, "key_set": keys} | fields)


def tokens(*providers: SidecarJwtProvider, now: float = 0.0) -> JwtVerifier:
    made = JwtVerifier((lambda: now) if now else time.time)
    made.set_providers(providers or (provider(),))
    return made


def request(token: str = "", target: str = "/", **headers: str) -> Request:
    given = {name.replace("_", "-"): value for name, value in headers.items()}
    return Request.of("GET", target, ({"Authorization": f"Bearer {token}"} if token else {}) | given)


def refusal(made: JwtVerifier, asked: Request, needs: tuple[JwtRequirement, ...] = ASKED) -> tuple[int, str]:
    with pytest.raises(JwtRejected) as caught:
        made.verify(asked, needs)
    assert not asked.claims
    return caught.value.status, str(caught.value)


JWT = JwtRequirement((ProviderRef("okta"),))
WHOLE = with_jwt(Intention("web", "api", action="allow"), JWT)
