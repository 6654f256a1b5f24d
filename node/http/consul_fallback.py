"""Forwards API requests for a datacenter that still runs Consul. Consul checks the request's token."""

from __future__ import annotations

import msgspec
from aiohttp import web

from node.consul_fallback.client import ConsulFallback
from node.http.acl.middleware import request_token
from node.http.context import REQUEST_BODY, Context
from node.http.errors import HttpError, OtherDatacenter
from node.http.middleware import cross_site_error
from node.http.options import read_options
from node.http.writing import read_body

TIMEOUT_S = 30.0
"""In addition to a blocking query's wait time."""
_REQUEST_HEADERS = ("Content-Type", "Cache-Control")
_RESPONSE_HEADERS = ("content-type", "content-security-policy", "x-consul-", "x-cache", "age", "retry-after")
"""Prefixes of the headers that are passed back."""
_LOCAL_PARAMETERS = ("dc", "datacenter", "token")
_DATACENTER_IN_BODY = ("/v1/catalog/register", "/v1/catalog/deregister", "/v1/coordinate/update")
"""The writes whose body can name a datacenter. Consul's catalog ignores ``?dc=`` in them."""
_AGENT_DATACENTER_ONLY = ("/v1/acl/token", "/v1/acl/auth-method", "/v1/acl/binding-rule", "/v1/acl/bootstrap")
"""Prefixes of the writes that Consul 1.7 applies in the agent's own datacenter, whatever the request names."""


async def forward(ctx: Context, fallback: ConsulFallback, request: web.Request, datacenter: str) -> web.Response:
    """Return Consul's response. Raises NoPath if Consul does not know the datacenter either."""
    token = request_token(request)
    if not token and (rejection := cross_site_error(request.method, request.headers, ctx.options.allowed_hosts)):
        raise HttpError(403, rejection)
    datacenter = await fallback.find(datacenter)
    if request.path == "/v1/snapshot":
        raise HttpError(
            400, f"datacenter {datacenter} runs Consul: save or restore its snapshots with a Consul agent"
        )
    if request.method != "GET" and request.path.startswith(_AGENT_DATACENTER_ONLY):
        raise HttpError(
            400,
            f"datacenter {datacenter} runs Consul, which may ignore ?dc= in this request and apply it in another "
            f"datacenter: send it to a Consul agent in {datacenter}",
        )
    if not token.isprintable():
        raise HttpError(400, "the ACL token contains a control character")
    body = request.get(REQUEST_BODY)  # already read if the datacenter was named in the body
    if body is None:
        body = await read_body(request, ctx.options.body_bytes_max)
    if request.path in _DATACENTER_IN_BODY:
        body = _with_datacenter(body, datacenter)
    query = [(name, value) for name, value in request.query.items() if name not in _LOCAL_PARAMETERS]
    target = request.rel_url.with_query([*query, ("dc", datacenter)]).raw_path_qs
    headers = {name: request.headers[name] for name in _REQUEST_HEADERS if name in request.headers}
    headers |= fallback.token_header(token if ctx.access is None else ctx.access.secret_for(token))
    wait_s = read_options(request.query, request.headers).wait_s if "index" in request.query else 0.0
    response = await fallback.request(datacenter, request.method, target, headers, body, TIMEOUT_S + wait_s * 17 / 16)
    kept = [(name, value) for name, value in response.headers.items() if name.lower().startswith(_RESPONSE_HEADERS)]
    # Stored values are served under this agent's origin, where a browser must not run them.
    kept += [("X-Content-Type-Options", "nosniff"), ("Content-Security-Policy", "sandbox")]
    return web.Response(status=response.status, headers=kept, body=response.body)


def _with_datacenter(body: bytes, datacenter: str) -> bytes:
    """Return a JSON object with its ``Datacenter`` set. Raises HttpError if it names another one."""
    try:
        fields = msgspec.json.decode(body, type=dict[str, msgspec.Raw])
        keys = [key for key in fields if key.lower() == "datacenter"]  # Consul ignores the case of field names
        names = [msgspec.json.decode(fields.pop(key), type=str | None) for key in keys]
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise HttpError(400, f"Request decode failed: {error}") from None
    for name in names:
        if name and name.lower() != datacenter.lower():
            raise OtherDatacenter(name, datacenter)
    return msgspec.json.encode({**fields, "Datacenter": datacenter})
