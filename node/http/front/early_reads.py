"""Sends the query of a common read in another datacenter as soon as the request's head has been parsed.

Routing, validation and the local ACL check then overlap with the round trip. They still decide the response: the
handler uses the early query only if it is exactly the one that it would send, with the same token. The other
datacenter checks that token in any case.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from node.access.tokens import SECRET_CHARS_MAX, bearer_token
from node.http.context import Context
from node.http.front.heads import Head

if TYPE_CHECKING:
    from node.links.backend import RemoteBackend
    from node.links.early_query import EarlyQuery

QUERIES: Mapping[str, tuple[str, str]] = {
    "catalog/connect/": ("catalog.connect", "service"),
    "catalog/node/": ("catalog.node", "node"),
    "catalog/nodes": ("catalog.nodes", ""),
    "catalog/service/": ("catalog.service", "service"),
    "catalog/services": ("catalog.services", ""),
    "health/checks/": ("health.checks", "service"),
    "health/connect/": ("health.connect", "service"),
    "health/node/": ("health.node", "node"),
    "health/service/": ("health.service", "service"),
    "kv/": ("kv.get", "key"),
}
"""By path below ``/v1/``: the endpoint's query, and the parameter that takes the rest of the path."""
TAGGED_QUERIES = frozenset({"catalog.service", "health.service"})
OTHER_QUERY_OPTIONS = frozenset({
    "cached", "consistent", "datacenter", "index", "keys", "max_stale", "node-meta", "peer", "recurse", "stale",
    "token",
})  # fmt: skip
"""With one of these options, the handler may run another query, or none."""
_TARGET = re.compile(rf"/v1/({'|'.join(QUERIES)})([^?%]*)\?(.*)")


class Prediction(NamedTuple):
    """The query that a request's handler is expected to run, in the default consistency mode."""

    datacenter: str
    name: str
    params: dict[str, Any]


def predict(target: str) -> Prediction | None:
    """Return the remote query for the target of a GET request, or None if it is not a common one. Pure."""
    if (match := _TARGET.fullmatch(target)) is None:
        return None
    (name, parameter), subject = QUERIES[match[1]], match[2]
    datacenter, tags = "", []
    for option in match[3].split("&"):
        key, _, value = option.partition("=")
        if key == "dc":
            datacenter = datacenter or value.lower()
        elif key == "tag" and name in TAGGED_QUERIES:
            if "%" in value or "+" in value:
                return None
            tags.append(value)
        elif key in OTHER_QUERY_OPTIONS:
            return None
    if not datacenter or bool(parameter) != bool(subject):
        return None
    params: dict[str, Any] = {parameter: subject} if parameter else {}
    if tags:
        params["tags"] = tags
    return Prediction(datacenter, name, params)


def send_early(head: Head, remote_contexts: Mapping[str, Context]) -> EarlyQuery | None:
    """Send a request's query if it is a common read in one of these datacenters, and the link is up."""
    prediction = predict(head.target) if head.method == "GET" else None
    if prediction is None or (ctx := remote_contexts.get(prediction.datacenter)) is None:
        return None
    token = "" if ctx.access is None else ctx.access.secret_for(bearer_token(head.fields.headers))
    if len(token) > SECRET_CHARS_MAX:
        return None
    return cast("RemoteBackend", ctx.unfiltered).send_early(prediction.name, prediction.params, token)
