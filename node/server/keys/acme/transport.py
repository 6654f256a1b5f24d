"""Signed requests to an ACME CA (RFC 8555, section 6), retried after temporary failures."""

import asyncio
import base64
import hashlib
import json
import ssl
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, cast

import jwt
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from node.server.keys.acme.schedule import OrderError, retry_after_s
from node.version import LICTOR_VERSION
from proxy.http_client.client import HttpClient
from proxy.http_client.environment import ProxyEnvironment
from proxy.http_client.errors import (
    ProxyRefused,
    RequestFailed,
    TimedOut,
    TooLarge,
)
from proxy.http_client.policy import Policy

REQUEST_TIMEOUT_S = 30.0
NONCE_ATTEMPTS = 10
ATTEMPTS = 6
RETRY_S = 1.0
RETRY_AFTER_MAX_S = 120.0
"""A ``Retry-After`` above `RETRY_AFTER_MAX_S` ends the order, and determines when it is retried."""


@dataclass(frozen=True)
class Response:
    """A response from the CA."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def document(self) -> dict[str, Any]:
        """The body as a JSON object; empty if it is not one."""
        try:
            document = json.loads(self.body)
        except ValueError, RecursionError:
            return {}
        return document if isinstance(document, dict) else {}

    @property
    def retry_after_s(self) -> float:
        """How long the CA asks the client to wait."""
        return retry_after_s(self.headers.get("Retry-After", ""), time.time())


def base64url(data: bytes) -> str:
    """Encode without padding."""
    return base64.urlsafe_b64encode(data, padded=False).decode()


def sign_jws(payload: Any, key: Any, algorithm: str, header: dict[str, Any]) -> dict[str, str]:
    """Return a JWS in flattened JSON form. A payload of None is empty, as in a POST-as-GET request."""
    data = b"" if payload is None else json.dumps(payload).encode()
    compact = jwt.api_jws.encode(data, key, algorithm, {**header, "typ": None})
    return dict(zip(("protected", "payload", "signature"), compact.split("."), strict=True))


def rejection(problem: dict[str, Any], wait_s: float = 0.0) -> OrderError:
    """Return the error for a problem document (RFC 8555, section 6.7)."""
    kind = str(problem.get("type", "")).rpartition(":")[2]
    subproblems = [item for item in problem.get("subproblems") or () if item.get("identifier")]
    hosts = {str(part["identifier"]["value"]): str(part.get("detail", kind)) for part in subproblems}
    text = "; ".join([str(problem.get("detail") or kind), *(f"{host}: {reason}" for host, reason in hosts.items())])
    return OrderError(text[:2000], rejected=True, retry_after_s=wait_s, kind=kind, hosts=hosts)


class Transport:
    """Sends the requests of one account."""

    def __init__(
        self, account_key: str, tls: ssl.SSLContext, proxy: str, proxy_environment: ProxyEnvironment
    ) -> None:
        self._key = cast(EllipticCurvePrivateKey, load_pem_private_key(account_key.encode(), None))
        self._tls = tls
        self._proxy = proxy
        self._proxy_environment = proxy_environment
        point = self._key.public_key().public_numbers()
        self.jwk = {"crv": "P-256", "kty": "EC", "x": _coordinate(point.x), "y": _coordinate(point.y)}
        self.thumbprint = base64url(hashlib.sha256(json.dumps(self.jwk, separators=(",", ":")).encode()).digest())
        self.nonce_url = ""
        self.account_url = ""
        self._nonce = ""

    async def get(self, url: str) -> Response:
        """Send an unsigned request. Raises OrderError."""
        return _raise_for_status(url, await self._send("GET", url))

    async def post(self, url: str, payload: Any = None) -> Response:
        """Send a signed request. Raises OrderError."""
        for attempt in range(ATTEMPTS - 1):
            wait_s = RETRY_S * 2**attempt
            try:
                response = await self._post_with_nonce(url, payload)
            except OrderError as error:
                if error.rejected:
                    raise
            else:
                is_temporary = response.status >= 500 or (response.status == 429 and response.retry_after_s > 0)
                if not is_temporary or response.retry_after_s > RETRY_AFTER_MAX_S:
                    return _raise_for_status(url, response)
                wait_s = response.retry_after_s or wait_s
            await asyncio.sleep(wait_s)
        return _raise_for_status(url, await self._post_with_nonce(url, payload))

    async def _post_with_nonce(self, url: str, payload: Any) -> Response:
        for _ in range(NONCE_ATTEMPTS):
            if not self._nonce and (response := await self._send("HEAD", self.nonce_url)).status >= 400:
                return response
            signer = {"kid": self.account_url} if self.account_url else {"jwk": self.jwk}
            body = sign_jws(payload, self._key, "ES256", {"url": url, "nonce": self._nonce, **signer})
            self._nonce = ""
            response = await self._send("POST", url, json.dumps(body).encode())
            if not str(response.document.get("type")).endswith(":badNonce"):
                break
        return response

    async def _send(self, method: str, url: str, body: bytes | None = None) -> Response:
        if not url.startswith("https://"):
            raise OrderError(f"the CA refers to {url[:200]!r}, which is not an https:// URL", rejected=True)
        headers = {"User-Agent": f"lictor/{LICTOR_VERSION}"}
        if body is not None:
            headers["Content-Type"] = "application/jose+json"
        policy = Policy(
            tls=self._tls,
            proxy=self._proxy,
            proxy_environment=self._proxy_environment(),
            timeout_s=REQUEST_TIMEOUT_S,
            accepts_compression=True,
            follows_redirects=True,
        )
        try:
            async with HttpClient() as http:
                response = await http.request(method, url, policy, headers, body)
        except TooLarge as error:
            raise OrderError(f"{url} {error}", rejected=True) from None
        except TimedOut as error:
            raise OrderError(f"{url} {error}", rejected=False) from None
        except ProxyRefused as error:
            name = "acme_proxy" if self._proxy else "the proxy"
            raise OrderError(f"{name} responded with {error.status} for {url}", rejected=False) from None
        except RequestFailed as error:
            raise OrderError(f"cannot reach {url}: {error}", rejected=False) from None
        self._nonce = response.headers.get("Replay-Nonce", self._nonce)
        return Response(response.status, response.headers, response.body)


def _coordinate(value: int) -> str:
    return base64url(value.to_bytes(32))


def _raise_for_status(url: str, response: Response) -> Response:
    if response.status < 400:
        return response
    if response.status < 500 and "type" in response.document:
        raise rejection(response.document, response.retry_after_s)
    text = f"{url} responded with {response.status} {str(response.document.get('detail', ''))[:500]}".strip()
    raise OrderError(text, rejected=False, retry_after_s=response.retry_after_s)
