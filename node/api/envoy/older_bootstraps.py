"""Keeps the HTTP filter chains of an Envoy that release 0.9.0 or an earlier one has started. Pure.

Envoy closes a filter chain's connections to change it, and the upgrade of an agent must not cut calls. So such an
Envoy gets the newer filters when it restarts. The exception is `request_view`, wherever a permission needs it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from node.api.envoy import route_view, types, uploads
from node.api.envoy.connection_auth import DEDICATED_CONNECTION_FILTER
from node.api.envoy.snapshot import Snapshot
from node.api.envoy.types import EnvoyConfig

METADATA_KEY = "lictor.request_view"
"""In the bootstraps of later releases."""
APP_FAILURE_FLAGS = ("UH", "UF", "UC")
_HTTP_RBAC = "intentions-http"


def is_older(metadata: Mapping[str, object]) -> bool:
    """Whether a bootstrap is from such a release. One from Consul is not, because it would never be replaced."""
    return METADATA_KEY not in metadata and any(key.startswith("lictor.") for key in metadata)


def keep_inbound(listener: EnvoyConfig, filters: dict[str, EnvoyConfig], snapshot: Snapshot) -> None:
    """Change the mesh listener and the configurations of its filters in place."""
    unused = {name for name, item in filters.items() if _is_unused_view(name, item)}
    renamed = {}
    for name in list(filters):
        suffix = name.partition(":")[0].removeprefix(types.HTTP_RBAC)
        if name in unused:
            del filters[name]
        elif types.REQUEST_VIEW + suffix in unused:
            renamed[name] = _HTTP_RBAC + name.removeprefix(types.HTTP_RBAC)
            filters[renamed[name]] = filters.pop(name) | {"name": renamed[name]}
    settings = snapshot.self.normalization
    for manager in _managers(listener):
        kept = [item for item in manager["http_filters"] if item.get("name") not in unused]
        manager["http_filters"] = [_with_name(item, renamed) for item in kept]
        if settings is None or not settings.disabled:
            manager |= {"normalize_path": True, "merge_slashes": True}


def keep_upstream(listener: EnvoyConfig, routes: EnvoyConfig) -> None:
    """Change an HTTP upstream's listener and routes in place.

    Without `route_view`, a query parameter is compared as it is sent, and a rewrite's guard rejects every alias.
    """
    newer = (route_view.FILTER, uploads.CALLER_FILTER)
    for manager in _managers(listener):
        manager["http_filters"] = [item for item in manager["http_filters"] if item not in newer]
    routes.pop("typed_per_filter_config", None)
    (host,) = routes["virtual_hosts"]
    for match in (route["match"] for route in host["routes"]):
        for matcher in match.pop("dynamic_metadata", ()):
            kind, name, *_ = matcher["path"]
            if kind["key"] == "query":
                match.setdefault("query_parameters", []).append({"name": name["key"], **matcher["value"]})


def _is_unused_view(name: str, config: EnvoyConfig) -> bool:
    return name.startswith(types.REQUEST_VIEW) and "default_source_code" not in config["typed_config"]


def _with_name(http_filter: EnvoyConfig, renamed: Mapping[str, str]) -> EnvoyConfig:
    name = renamed.get(http_filter.get("name", ""))
    return http_filter | {"name": name} if name else http_filter


def _managers(listener: EnvoyConfig) -> Iterator[EnvoyConfig]:
    """Yield the connection managers that Lictor has made. A TCP chain may have one of the user's instead."""
    for chain in listener["filter_chains"]:
        for network_filter in chain["filters"]:
            manager = network_filter.get("typed_config") or {}
            if DEDICATED_CONNECTION_FILTER in manager.get("http_filters", ()):
                yield manager
