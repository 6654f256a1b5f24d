"""Forwards API requests for a datacenter that still runs Consul. Consul checks the request's token."""

from typing import Any

import msgspec
from aiohttp import web

from node.api.http.requests.context import REQUEST_BODY, Context
from node.api.http.requests.cross_site import reject_forged
from node.api.http.requests.errors import HttpError, OtherDatacenter, require_datacenter
from node.api.http.requests.options import read_options
from node.api.http.requests.permit import request_token
from node.api.http.server.error_responses import plain_text
from node.api.http.writes.writing import read_body
from node.errors import UnknownOutcome
from node.multicluster.consul_fallback.client import ConsulFallback
from proxy.http_client.client import HttpResponse
from raftstate.model.reason_codes import OUTCOME_HEADER, RETRY_UNSAFE

TIMEOUT_S = 30.0
"""In addition to a blocking query's wait time."""
_REQUEST_HEADERS = ("Content-Type", "Cache-Control")
_RESPONSE_HEADERS = ("content-type", "content-security-policy", "x-consul-", "x-cache", "age", "retry-after")
"""Prefixes of the headers that are passed back."""
_GATEWAY_ERRORS = (502, 503, 504)
"""A load balancer may respond with these after Consul has applied a write."""
_LOCAL_PARAMETERS = ("dc", "datacenter", "token")
_DATACENTER_IN_BODY = ("/v1/catalog/register", "/v1/catalog/deregister", "/v1/coordinate/update")
"""The writes whose body can name a datacenter. Consul's catalog ignores ``?dc=`` in them."""
_AGENT_DATACENTER_ONLY = (
    "/v1/acl/token", "/v1/acl/auth-method", "/v1/acl/binding-rule", "/v1/acl/bootstrap",
    "/v1/acl/create", "/v1/acl/update", "/v1/acl/clone", "/v1/acl/destroy",
)  # fmt: skip
"""Prefixes of the writes that Consul 1.7 may apply in another datacenter than the one that the request names."""
_LICTOR_ONLY = (
    "/v1/batch", "/v1/connect/revocations", "/v1/discovery/", "/v1/mesh", "/v1/operator/acme",
    "/v1/operator/federation", "/v1/operator/join-token", "/v1/operator/node-ca", "/v1/operator/expel/",
)  # fmt: skip
"""Prefixes of the endpoints that Consul does not have."""


async def forward(ctx: Context, fallback: ConsulFallback, request: web.Request, datacenter: str) -> web.Response:
    """Return Consul's response. Raises NoPath if Consul does not know the datacenter either."""
    secret = caller_secret(ctx, request)
    datacenter = await fallback.find(datacenter)
    _require_forwardable(request, datacenter)
    body = request.get(REQUEST_BODY)  # already read if the datacenter was named in the body
    if body is None:
        body = await read_body(request, ctx.options.large_body_bytes_max)
    if request.path in _DATACENTER_IN_BODY:
        body = _with_datacenter(body, datacenter)
    elif request.path == "/v1/txn":
        _require_one_datacenter(body, datacenter)
    query = [(name, value) for name, value in request.query.items() if name not in _LOCAL_PARAMETERS]
    target = request.rel_url.with_query([*query, ("dc", datacenter)]).raw_path_qs
    headers = {name: request.headers[name] for name in _REQUEST_HEADERS if name in request.headers}
    headers |= fallback.token_header(secret)
    wait_s = read_options(request.query, request.headers).wait_s if "index" in request.query else 0.0
    timeout_s = TIMEOUT_S + wait_s * 17 / 16
    try:
        response = await fallback.request(datacenter, request.method, target, headers, body, timeout_s)
    except UnknownOutcome as error:
        return unconfirmed_write(str(error))
    if request.method != "GET" and response.status in _GATEWAY_ERRORS:
        cause = f"the consul_fallback address responded with status {response.status}"
        return unconfirmed_write(f"datacenter {datacenter}: the outcome of this write is unknown: {cause}")
    return relayed_response(response)


def caller_secret(ctx: Context, request: web.Request) -> str:
    """Return the token to forward a request with. Raises HttpError if a web page may have forged the request."""
    token = request_token(request)
    if not token:
        reject_forged(ctx, request)
    if not token.isprintable():
        raise HttpError(400, "the ACL token contains a control character")
    return token if ctx.access is None else ctx.access.secret_for(token)


def relayed_response(response: HttpResponse) -> web.Response:
    """Return Consul's response as this agent sends it."""
    kept = [(name, value) for name, value in response.headers.items() if name.lower().startswith(_RESPONSE_HEADERS)]
    # Stored values are served under this agent's origin, where a browser must not run them.
    kept += [("X-Content-Type-Options", "nosniff"), ("Content-Security-Policy", "sandbox")]
    return web.Response(status=response.status, headers=kept, body=response.body)


def unconfirmed_write(cause: str) -> web.Response:
    """Return the response to a write that Consul may have applied."""
    text = f"{cause}. Consul ignores request ids, so check whether the write was applied before you repeat it"
    return plain_text(500, text, {OUTCOME_HEADER: "unknown"}, reason=RETRY_UNSAFE)


def _require_forwardable(request: web.Request, datacenter: str) -> None:
    """Reject a request that Consul cannot serve, or might apply in the wrong datacenter."""
    subject = f"datacenter {datacenter} runs Consul"
    if request.path == "/v1/snapshot":
        raise HttpError(400, f"{subject}: save or restore its snapshots with a Consul agent")
    if request.path.startswith(_LICTOR_ONLY):
        raise HttpError(400, f"{subject}, which lacks this feature: it is available once {datacenter} has migrated")
    if request.method != "GET" and request.path.startswith(_AGENT_DATACENTER_ONLY):
        raise HttpError(
            400,
            f"{subject}, which may ignore ?dc= in this request and apply it in another datacenter: send it to a "
            f"Consul agent in {datacenter}",
        )


def _require_one_datacenter(transaction: bytes, datacenter: str) -> None:
    """Reject a transaction with a row of another datacenter, which Consul would store in this one."""
    try:
        values = msgspec.json.decode(transaction, type=list[Any])
    except (ValueError, RecursionError) as error:
        raise HttpError(400, f"Request decode failed: {error}") from None
    for _ in range(2):  # from the operations to their verbs, and from those to their rows
        values = _fields_named(values, ("node", "service"))
    for name in _fields_named(values, ("datacenter",)):
        if isinstance(name, str):
            require_datacenter(name, datacenter)


def _fields_named(values: list[Any], names: tuple[str, ...]) -> list[Any]:
    objects = (value for value in values if isinstance(value, dict))
    return [value for fields in objects for key, value in fields.items() if key.lower() in names]


def _with_datacenter(body: bytes, datacenter: str) -> bytes:
    """Return a JSON object with its ``Datacenter`` set. Raises HttpError if it names another one."""
    try:
        fields = msgspec.json.decode(body, type=dict[str, msgspec.Raw])
        keys = [key for key in fields if key.lower() == "datacenter"]  # Consul ignores the case of field names
        names = [msgspec.json.decode(fields.pop(key), type=str | None) for key in keys]
    except (ValueError, RecursionError) as error:
        raise HttpError(400, f"Request decode failed: {error}") from None
    for name in names:
        if name and name.lower() != datacenter.lower():
            raise OtherDatacenter(name, datacenter)
    return msgspec.json.encode({**fields, "Datacenter": datacenter})
