"""How anonymous requests are told that ACLs have filtered their results.

``X-Consul-Results-Filtered-By-ACLs`` reveals that a hidden service or key exists, so anonymous requests never get it
(Consul's ``maskResultsFilteredByACLs``). The CLI and the web UI must still tell an empty list from a forbidden one.
They use `RESTRICTED_HEADER`, which depends only on the anonymous token's rules and never on what is stored.
"""

from aiohttp import web

from node.api.http.responses.respond import FILTERED_HEADER
from raftstate.acl import READ, Authorizer
from raftstate.acl.rules import INTENTION

RESTRICTED_HEADER = "X-Lictor-Results-Restricted"
"""``all`` if the anonymous token may read nothing that the endpoint lists, ``some`` if it may read only part."""

_SERVICE_PATHS = ("/v1/catalog/service/", "/v1/health/service/", "/v1/health/checks/")
_RESOURCES = {
    ("/v1/catalog/nodes", "/v1/agent/members", "/v1/coordinate/node", "/v1/mesh/nodes"): ("node",),
    ("/v1/connect/intentions", "/v1/mesh/verdicts"): (INTENTION,),
    ("/v1/agent/services", "/v1/agent/connect/sidecars", "/v1/config"): ("service",),
    ("/v1/internal/service-virtual-ips", "/v1/agent/open-calls", "/v1/canaries"): ("service",),
    (
        "/v1/catalog/node", "/v1/catalog/connect/", "/v1/catalog/gateway-services/", "/v1/health/",
        "/v1/agent/checks", "/v1/internal/ui/", "/v1/discovery/", "/v1/mesh",
    ): ("service", "node"),
    ("/v1/session/",): ("session",),
    ("/v1/event/",): ("event",),
    ("/v1/query",): ("query",),
}  # fmt: skip
"""The resources that endpoints list, by path prefix. The first match applies."""


def mask_filtering(request: web.Request, response: web.StreamResponse, token: Authorizer) -> None:
    """Replace ``X-Consul-Results-Filtered-By-ACLs``, which depends on hidden data, with `RESTRICTED_HEADER`."""
    response.headers.popall(FILTERED_HEADER, None)
    is_read = request.method == "GET" or request.path in ("/v1/mesh/simulate", "/v1/mesh/verdicts")
    if is_read and (restriction := _restriction(request, token)):
        response.headers[RESTRICTED_HEADER] = restriction


def _restriction(request: web.Request, token: Authorizer) -> str:
    path = request.path
    if path.startswith("/v1/kv/"):
        is_list = "recurse" in request.query or "keys" in request.query
        if not is_list or token.allows_below("key", path.removeprefix("/v1/kv/"), READ):
            return ""
        return _restriction_for(token, "key")
    if path == "/v1/catalog/services":
        return _restriction_for(token, "service") or _restriction_for(token, "node")
    if prefix := next((item for item in _SERVICE_PATHS if path.startswith(item)), ""):
        return _restriction_for(token, "node") if token.allows("service", path.removeprefix(prefix), READ) else "all"
    return next(
        (_restriction_for(token, *kinds) for paths, kinds in _RESOURCES.items() if path.startswith(paths)), ""
    )


def _restriction_for(token: Authorizer, *resources: str) -> str:
    if all(token.allows_all(resource, READ) for resource in resources):
        return ""
    return "some" if any(token.allows_any(resource, READ) for resource in resources) else "all"
