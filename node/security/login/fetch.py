"""Fetches JSON documents from an identity provider or Vault, with size and time limits."""

import asyncio
import base64
import codecs
import logging
import ssl
import time
from collections.abc import Callable, Mapping
from json import dumps
from typing import Any
from urllib.parse import quote_plus, urlencode

import msgspec
from yarl import URL

from node.errors import Refused
from proxy.http_client.client import HttpClient, HttpResponse
from proxy.http_client.environment import ProxyEnvironment
from proxy.http_client.errors import (
    RequestFailed,
    TimedOut,
    TooLarge,
)
from proxy.http_client.policy import Policy
from proxy.limits.token_bucket import TokenBucket
from proxy.net.tls_client import context_without_cas, tls_client_context, trust_pem
from raftstate.model.values.address import without_password

log = logging.getLogger("lictor.acl")

TIMEOUT_S = 10.0
BYTES_MAX = 1024 * 1024
CACHE_TTL_S = 600.0
"""How long a document is cached, and so the longest that a revoked key stays valid."""
RETRY_S = 10.0
"""How long an expired document stays in use after its source was unreachable."""
REFETCH_INTERVAL_S = 5.0
REFETCH_BURST = 5
"""Rate limit for early refetches: a burst of `REFETCH_BURST`, then one per `REFETCH_INTERVAL_S`. Anyone can trigger a
refetch by sending a token that no known key has signed."""
_REDIRECTS = (301, 302, 303, 307, 308)
_KUBERNETES_DOCUMENTS = ("/.well-known/openid-configuration", "/openid/v1/jwks")
_KUBERNETES_ADVICE = (
    ": it is fetched without credentials. For Kubernetes' API server, allow anonymous requests, and run `kubectl "
    "create clusterrolebinding issuer-discovery --clusterrole=system:service-account-issuer-discovery "
    "--group=system:unauthenticated`"
)
_HEADERS = {"Accept": "application/json, */*;q=0.9"}
"""A key set has a type of its own (RFC 7517), and Kubernetes' API server offers no other."""


class BadStatus(Refused):
    """A response with a status that indicates failure."""

    def __init__(self, display_url: str, status: int, body: bytes = b"", location: str = "") -> None:
        advice = ""
        if status in _REDIRECTS:
            advice = ": redirects are not followed, so use the final URL"
        elif status in (401, 403) and display_url.endswith(_KUBERNETES_DOCUMENTS):
            advice = _KUBERNETES_ADVICE
        super().__init__(f"{display_url} responded with status {status}{advice}", http_status=502)
        self.status = status
        self.body = body
        self.location = location if status in _REDIRECTS else ""


def checked_url(text: str, what: str) -> URL:
    """Return an absolute http or https URL without credentials. Raises Refused, naming the field."""
    try:
        url = URL(text)
    except ValueError:
        url = URL()
    if url.scheme not in ("http", "https") or not url.host or url.user is not None:
        raise Refused(f"{what} must be a URL such as https://login.example.com, not {without_password(text)[:200]!r}")
    return url


def tls_context_for(ca_pem: str | bytes, what: str) -> ssl.SSLContext:
    """Return a TLS context that trusts these CAs, or the system's CAs if the string is empty. Raises Refused."""
    if not ca_pem:
        return tls_client_context()
    context = context_without_cas()
    try:
        trust_pem(context, ca_pem)
    except ValueError:
        raise Refused(f"{what} holds no certificate in PEM format") from None
    return context


async def fetch(
    url: URL,
    tls: ssl.SSLContext,
    *,
    form: Mapping[str, str] | None = None,
    json: Mapping[str, Any] | None = None,
    headers: Mapping[str, str] | None = None,
    client: tuple[str, str] | None = None,
    bytes_max: int = BYTES_MAX,
    timeout_s: float = TIMEOUT_S,
    connect_timeout_s: float = 0.0,
    server_name: str = "",
    proxy_environment: ProxyEnvironment = dict,
) -> HttpResponse:
    """GET a URL, or POST a form or JSON to it; return the successful response. Raises Refused, BadStatus.

    Redirects are not followed.
    ``client``: the ID and secret of an OAuth client, encoded as in RFC 6749, section 2.3.1.
    """
    display_url = str(url.with_query(None))
    request_headers = _HEADERS | dict(headers or {})
    if client is not None:
        pair = ":".join(map(quote_plus, client)).encode()
        request_headers["Authorization"] = f"Basic {base64.b64encode(pair).decode()}"
    body = None
    if form is not None:
        body = urlencode(form).encode()
        request_headers["Content-Type"] = "application/x-www-form-urlencoded"
    elif json is not None:
        body = dumps(json).encode()
        request_headers["Content-Type"] = "application/json"
    policy = Policy(
        tls=tls,
        proxy_environment=proxy_environment(),
        server_name=server_name,
        timeout_s=timeout_s,
        connect_timeout_s=connect_timeout_s or None,
        response_bytes_max=bytes_max,
    )
    try:
        async with HttpClient() as http:
            response = await http.request("GET" if body is None else "POST", url, policy, request_headers, body)
    except (TimedOut, TooLarge) as error:
        raise Refused(f"{display_url} {error}", http_status=502) from None
    except RequestFailed as error:
        raise Refused(f"cannot fetch {display_url}: {error}", http_status=502) from None
    if response.status != 200 and (response.status != 201 or json is None):
        raise BadStatus(display_url, response.status, response.body, response.headers.get("Location", ""))
    return response


async def fetch_json(url: URL, tls: ssl.SSLContext, **options: Any) -> dict[str, Any]:
    """Like `fetch`, but return the JSON object in the response."""
    return json_object(url, await fetch(url, tls, **options))


def json_object(url: URL, response: HttpResponse) -> dict[str, Any]:
    """Decode a response. Raises Refused."""
    try:
        return msgspec.json.decode(response.body.removeprefix(codecs.BOM_UTF8), type=dict[str, Any])
    except ValueError, RecursionError:
        raise Refused(f"{url.with_query(None)} did not respond with a JSON object", http_status=502) from None


def refetch_limit() -> TokenBucket:
    """Return the limit of one document's early refetches."""
    return TokenBucket(REFETCH_BURST, 1 / REFETCH_INTERVAL_S)


class Document:
    """A document that is cached for `CACHE_TTL_S`. While its source is unreachable, the cached copy stays in use."""

    def __init__(
        self,
        url: URL,
        tls: ssl.SSLContext,
        clock: Callable[[], float] = time.monotonic,
        *,
        proxy_environment: ProxyEnvironment = dict,
    ) -> None:
        self._proxy_environment = proxy_environment
        self.url = url
        self._tls = tls
        self._clock = clock
        self._lock = asyncio.Lock()
        self._cached: dict[str, Any] | None = None
        self._expires_s = clock()
        self._refetch_limit = refetch_limit()

    async def get(self, stale: dict[str, Any] | None = None) -> dict[str, Any]:
        """Return the document. Raises Refused.

        ``stale``: a copy that did not work for the caller. If it is still the cached one, the document is
        refetched, subject to the rate limit.
        """
        async with self._lock:
            if self._cached is not None and not self._is_due(self._cached, stale):
                return self._cached
            try:
                self._cached = await fetch_json(self.url, self._tls, proxy_environment=self._proxy_environment)
                self._expires_s = self._clock() + CACHE_TTL_S
            except Refused as error:
                if self._cached is None:
                    raise
                self._expires_s = max(self._expires_s, self._clock() + RETRY_S)
                log.warning("acl: cannot refresh an identity provider's document; using the cached copy: %s", error)
            return self._cached

    def _is_due(self, cached: dict[str, Any], stale: dict[str, Any] | None) -> bool:
        return self._clock() >= self._expires_s or (cached is stale and self._refetch_limit.take(self._clock()))
