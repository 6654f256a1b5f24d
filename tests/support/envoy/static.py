"""A bootstrap that has the resources which an agent would send."""

from typing import Any

from node.api.envoy import types
from node.api.envoy.resources import Resources
from node.processes.sidecar.envoy_bootstrap import RUNTIME


def static_bootstrap(sidecars: dict[str, Resources]) -> dict[str, Any]:
    """Return one Envoy's bootstrap for several sidecars. Each key is the prefix of that sidecar's names."""
    static = {
        section: [
            _inlined(resource, own, prefix) | {"name": prefix + name}
            for prefix, own in sidecars.items()
            for name, resource in own[kind].items()
        ]
        for section, kind in (
            ("listeners", types.LISTENER),
            ("clusters", types.CLUSTER),
            ("secrets", types.SECRET),
        )
    }
    return {"static_resources": static, "layered_runtime": {"layers": [{"name": "own", "static_layer": RUNTIME}]}}


def _inlined(config: Any, own: Resources, prefix: str) -> Any:
    """Replace references to discovered resources. ``prefix`` keeps the names of the sidecars apart."""
    if isinstance(config, list):
        return [_inlined(item, own, prefix) for item in config]
    if not isinstance(config, dict):
        return config
    if "sds_config" in config:
        return {"name": prefix + config["name"]}
    config = dict(own[types.EXTENSION][config["name"]] if "config_discovery" in config else config)
    if rds := config.pop("rds", None):
        config["route_config"] = own[types.ROUTES][rds["route_config_name"]]
    if config.pop("eds_cluster_config", None):
        config |= {"type": "STATIC", "load_assignment": own[types.ENDPOINTS][config["name"]]}
    if "cluster" in config:
        config["cluster"] = prefix + config["cluster"]
    return {key: _inlined(value, own, prefix) for key, value in config.items()}
