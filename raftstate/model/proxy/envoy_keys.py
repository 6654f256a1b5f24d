"""The ``envoy_`` keys of a proxy's ``Config``: those that Lictor applies, and those that it ignores. Pure."""

from collections.abc import Iterable, Iterator

from raftstate.model.proxy.settings import settings_of

JSON_KEYS = (
    "envoy_extra_static_clusters_json", "envoy_extra_static_listeners_json", "envoy_extra_stats_sinks_json",
    "envoy_listener_tracing_json", "envoy_local_cluster_json", "envoy_public_listener_json",
    "envoy_stats_config_json", "envoy_tracing_json",
)  # fmt: skip
"""Fragments of Envoy configuration, as JSON text."""
ENVOY_KEYS = (
    "envoy_dogstatsd_url", "envoy_metric_names", "envoy_prometheus_bind_addr", "envoy_stats_bind_addr",
    "envoy_stats_flush_interval", "envoy_stats_tags", "envoy_statsd_url", *JSON_KEYS,
)  # fmt: skip
GATEWAY_PREFIXES = ("envoy_gateway_", "envoy_mesh_gateway_", "envoy_dns_discovery_type")
"""Prefixes of settings that apply only to gateways. Consul's sidecars ignore them too."""
_ALTERNATIVES = {
    "envoy_bootstrap_json_tpl": "edit the output of lictor connect envoy -bootstrap instead",
    "envoy_cluster_json": "set Limits, PassiveHealthCheck or ConnectTimeoutMs in UpstreamConfig of service-defaults",
    "envoy_listener_json": "set the upstream's protocol, and write a service-router for routes and timeouts",
}
_NO_ALTERNATIVE = "see docs/reference/envoy.md#settings"


def ignored_keys(config: object, *, is_upstream: bool = False) -> dict[str, str]:
    """Return the ``envoy_`` keys that are set but have no effect, each with what to do instead."""
    applied = () if is_upstream else ENVOY_KEYS
    return {
        key: _ALTERNATIVES.get(key, _NO_ALTERNATIVE)
        for key, value in settings_of(config).items()
        if value and key.startswith("envoy_") and key not in applied and not key.startswith(GATEWAY_PREFIXES)
    }


def ignored_key_warnings(config: object, upstreams: Iterable[tuple[str, object]]) -> Iterator[str]:
    """Describe the ignored keys of a proxy. ``upstreams`` has the name and the ``Config`` of each."""
    places = [("Config", ignored_keys(config))]
    places += [(f"upstream {name[:80]!r}: Config", ignored_keys(own, is_upstream=True)) for name, own in upstreams]
    for place, keys in places:
        for key, alternative in keys.items():
            yield f"{place}.{key[:80]} has no effect on Lictor's proxies or Envoy: {alternative}"
