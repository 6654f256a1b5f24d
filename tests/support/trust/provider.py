"""An identity provider on loopback: keys, signed JWTs, and browser logins that always succeed."""

import base64
import hashlib
import json
import time
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import jwt
from aiohttp import web
from cryptography.hazmat.primitives import serialization

from tests.support.trust.key_pairs import rsa_key

CLIENT, SECRET = "lictor", "the client's secret"
KEY_SET_TYPE = "application/jwk-set+json"


class Signer:
    """A key that signs tokens."""

    def __init__(self, algorithm: str = "RS256", key: Any = None) -> None:
        self.algorithm = algorithm
        self.key = key or rsa_key()
        self.id = uuid.uuid4().hex

    def pem(self) -> str:
        form = serialization.PublicFormat.SubjectPublicKeyInfo
        return self.key.public_key().public_bytes(serialization.Encoding.PEM, form).decode()

    def jwk(self) -> dict[str, Any]:
        made = jwt.get_algorithm_by_name(self.algorithm).to_jwk(self.key.public_key())
        return json.loads(made) | {"use": "sig"} | self._named()

    def _named(self) -> dict[str, str]:
        return {"kid": self.id} if self.id else {}

    def token(self, **claims: Any) -> str:
        """Sign a JWT with these claims, omitting those that are None."""
        now = int(time.time())
        given = {"iat": now, "exp": now + 300, "sub": "jo"} | claims
        said = {name: value for name, value in given.items() if value is not None}
        return jwt.encode(said, self.key, self.algorithm, self._named())


class Provider:
    """The provider's state, and the requests that it has received."""

    def __init__(self) -> None:
        self.signer = Signer()
        self.url = ""
        self.claims: dict[str, Any] = {}
        self.userinfo: dict[str, Any] = {}
        self.asked: list[str] = []
        self.takes_secret = ("client_secret_basic",)
        """How clients show their secret."""
        self.listed_methods: tuple[str, ...] = ("client_secret_basic",)
        self.userinfo_signer: Signer | None = None
        self._codes: dict[str, dict[str, str]] = {}

    def browse(self, address: dict[str, str]) -> str:
        """Simulate a browser login with this query string; return the authorization code."""
        assert address["client_id"] == CLIENT
        assert address["response_type"] == "code"
        code = uuid.uuid4().hex
        self._codes[code] = address
        return code

    async def discovery(self, request: web.Request) -> web.Response:
        self.asked.append("discovery")
        methods = {"token_endpoint_auth_methods_supported": self.listed_methods} if self.listed_methods else {}
        return web.json_response(
            {
                **methods,
                "issuer": self.url,
                "jwks_uri": f"{self.url}/keys",
                "authorization_endpoint": f"{self.url}/authorize",
                "token_endpoint": f"{self.url}/token",
                "userinfo_endpoint": f"{self.url}/userinfo",
                "id_token_signing_alg_values_supported": ["RS256"],
            }
        )

    async def keys(self, request: web.Request) -> web.Response:
        """Like Kubernetes' API server, it offers the key set only under its own media type."""
        self.asked.append("keys")
        accepted = {item.partition(";")[0].strip() for item in request.headers.get("Accept", "*/*").split(",")}
        if accepted.isdisjoint((KEY_SET_TYPE, "application/*", "*/*")):
            return web.json_response({"reason": "NotAcceptable"}, status=406)
        return web.json_response({"keys": [self.signer.jwk()]}, content_type=KEY_SET_TYPE)

    async def token(self, request: web.Request) -> web.Response:
        form = await request.post()
        client = base64.b64encode(f"{CLIENT}:the+client%27s+secret".encode()).decode()
        shown = {
            "client_secret_basic": request.headers.get("Authorization") == f"Basic {client}",
            "client_secret_post": (form.get("client_id"), form.get("client_secret")) == (CLIENT, SECRET),
        }
        if [way for way in shown if shown[way]] != [way for way in shown if way in self.takes_secret][:1]:
            return web.json_response({"error": "invalid_client"}, status=401)
        begun = self._codes.pop(str(form["code"]), None)
        if begun is None:
            return web.json_response({"error": "invalid_grant"}, status=400)
        digest = hashlib.sha256(str(form["code_verifier"]).encode()).digest()
        assert base64.urlsafe_b64encode(digest).rstrip(b"=").decode() == begun["code_challenge"]
        assert form["redirect_uri"] == begun["redirect_uri"]
        signed = self.signer.token(iss=self.url, aud=CLIENT, nonce=begun["nonce"], **self.claims)
        return web.json_response({"id_token": signed, "access_token": "access", "token_type": "Bearer"})

    async def more(self, request: web.Request) -> web.Response:
        assert request.headers["Authorization"] == "Bearer access"
        if self.userinfo_signer is not None:
            signed = self.userinfo_signer.token(iat=None, exp=None, aud=CLIENT, **self.userinfo)
            return web.Response(text=signed, content_type="application/jwt")
        return web.json_response(self.userinfo)


@asynccontextmanager
async def provider() -> AsyncIterator[Provider]:
    """Run a provider on a free port."""
    made = Provider()
    app = web.Application()
    app.router.add_get("/.well-known/openid-configuration", made.discovery)
    app.router.add_get("/keys", made.keys)
    app.router.add_post("/token", made.token)
    app.router.add_get("/userinfo", made.more)
    runner = web.AppRunner(app)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        made.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
        yield made
    finally:
        await runner.cleanup()
