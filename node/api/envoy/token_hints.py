"""Tells a denial that a valid JWT could lift, which gets a 401, from all others, which get a 403. Pure.

RBAC does not say why it denies a request. So another RBAC filter runs before it, with the same permissions but
without their JWT requirements. That filter denies nothing. It stores whether the request matches, and the connection
manager reads that when it chooses the status.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from node.api.envoy import jwt, rbac, types
from node.api.envoy.snapshot import Snapshot
from node.api.envoy.types import EnvoyConfig

METADATA_KEY = "lictor.token_hints"
"""In the bootstrap of an Envoy that gets the filter. Adding it to a running Envoy would close its connections."""
_STAT_PREFIX = "token.hint"
"""Envoy turns the first part into a label. The second keeps the metrics apart from those of the intentions."""
_IS_HINTED: EnvoyConfig = {
    "metadata_filter": {
        "matcher": types.metadata_matcher("envoy.common", ["access_log_hint"], {"bool_match": True}),
        "match_if_key_not_found": False,
    }
}


def filter_config(service: str, decided: Iterable[rbac.Decision], snapshot: Snapshot) -> EnvoyConfig:
    """Return the filter's configuration for a calling service, or for all if ``service`` is empty."""
    hints = (replace(item, grant=item.token_hint) for item in decided)
    rules = {"action": "LOG", "policies": rbac.policies_for(service, hints, snapshot)}
    return {"@type": types.HTTP_RBAC_TYPE, "rules_stat_prefix": _STAT_PREFIX, "rules": rules}


def add_to(mesh_listener: EnvoyConfig) -> None:
    """Add the filter to the connection managers that can respond with 401, and make them read its result."""
    for chain in mesh_listener["filter_chains"]:
        for network_filter in chain["filters"]:
            manager = network_filter.get("typed_config", {})
            mappers = manager.get("local_reply_config", {}).get("mappers", ())
            if replies := list(filter(jwt.is_unauthorized_reply, mappers)):
                _add_filter(manager["http_filters"])
            for reply in replies:
                reply["filter"]["and_filter"]["filters"].append(_IS_HINTED)


def _add_filter(filters: list[EnvoyConfig]) -> None:
    position = next(at for at, item in enumerate(filters) if item["name"].startswith(types.HTTP_RBAC))
    name = types.TOKEN_HINT + filters[position]["name"].removeprefix(types.HTTP_RBAC)
    filters.insert(position, types.ecds_filter(name, types.HTTP_RBAC_TYPE))
