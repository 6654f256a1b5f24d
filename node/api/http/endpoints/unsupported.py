"""Consul endpoints that Lictor does not support, each with an alternative. Last in the route table."""

from typing import Never

from aiohttp import web

from node.api.http.requests.context import OPEN, Context, Routes
from node.api.http.requests.errors import UNKNOWN_PATH, NotFound, NotSupported
from raftstate.model.values.input_warnings import warn

routes = Routes("unsupported", read=OPEN, write=OPEN)

_ONE_NAMESPACE = "only the 'default' namespace exists"
_ONE_PARTITION = "only the 'default' partition exists"
_FEDERATE = "connect datacenters with WAN federation: see docs/tasks/multi-datacenter.md"
_REASONS = {
    "namespace": ("This endpoint", _ONE_NAMESPACE),
    "namespaces": ("This endpoint", _ONE_NAMESPACE),
    "partition": ("This endpoint", _ONE_PARTITION),
    "partitions": ("This endpoint", _ONE_PARTITION),
    "operator": ("This operator endpoint", "see /v1/openapi.json for the supported endpoints"),
    "internal": ("This internal endpoint", "see /v1/openapi.json for the supported endpoints"),
}
_OPERATOR = {
    "area": _FEDERATE,
    "keyring": "there is no gossip; to control which nodes may join, change `encrypt` in the agents' configuration",
    "license": "no license is needed",
    "segment": "there are no network segments",
}
"""Keyed by the path segment after ``/v1/operator/``."""
_ENTERPRISE = frozenset({"namespace", "namespaces", "partition", "partitions", "area", "license", "segment"})
"""Clients recognize Consul's community edition by the 404 that these return."""


@routes.add("GET PUT POST DELETE", f"/v1/{{family:{'|'.join(_REASONS)}}}{{rest:(?:/.*)?}}", response=Never)
async def left_out(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Reject an unsupported endpoint, and suggest an alternative."""
    family = request.match_info["family"]
    rest = request.match_info["rest"]
    what, alternative = _REASONS[family]
    if family == "operator":
        family = rest.split("/")[1] if rest else ""
        alternative = _OPERATOR.get(family, alternative)
    if family in _ENTERPRISE:
        warn(f"this endpoint is a Consul Enterprise feature, which Lictor does not support; {alternative}")
        raise NotFound(UNKNOWN_PATH)
    raise NotSupported(what, alternative)
