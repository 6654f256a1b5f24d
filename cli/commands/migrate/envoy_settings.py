"""Finds the settings that stop working when the built-in sidecar replaces Envoy. Pure."""

from collections.abc import Iterator, Mapping
from typing import Any

from raftstate.model.proxy.envoy_keys import GATEWAY_PREFIXES, ignored_keys
from raftstate.model.proxy.settings import settings_of
lazy from node.api.client.results import ProxyRow

_KEEP_METRICS = (
    'to keep the names of the metrics, run lictor connect envoy with Config.envoy_metric_names = "consul" in '
    "proxy-defaults"
)
_USE_METRICS = f"start the sidecar with -metrics-addr, and use Lictor's names for the metrics; or, {_KEEP_METRICS}"
_USE_OTLP = "start the sidecar with -otlp-endpoint"
_USE_ENVOY = "if you need it, run the sidecar with lictor connect envoy"
_REMEDIES = {
    "envoy_prometheus_bind_addr": _USE_METRICS,
    "envoy_stats_bind_addr": _USE_METRICS,
    "envoy_statsd_url": _KEEP_METRICS,
    "envoy_dogstatsd_url": _KEEP_METRICS,
    "envoy_extra_stats_sinks_json": _KEEP_METRICS,
    "envoy_tracing_json": _USE_OTLP,
    "envoy_listener_tracing_json": _USE_OTLP,
}
_BALANCING = ("balance_inbound_connections", "balance_outbound_connections")
"""These spread connections over Envoy's threads."""


def entry_losses(entry: Mapping[str, Any]) -> Iterator[str]:
    """Describe what stops working in a configuration entry."""
    yield from _config_losses("Config", entry.get("Config"))
    logs = entry.get("AccessLogs") or {}
    if not logs.get("Enabled"):
        return
    for field in ("JSONFormat", "TextFormat"):
        if logs.get(field):
            yield f"AccessLogs.{field} stops working: the built-in sidecar writes JSON with its own fields"
    if logs.get("Path"):
        yield "AccessLogs.Path must be writable for the sidecar: the packages' units may write to /var/log/lictor"


def proxy_losses(proxy: ProxyRow, defaults: Mapping[str, Any]) -> Iterator[str]:
    """Describe what stops working in a service's ``Proxy``, except for what it inherits from ``proxy-defaults``."""
    inherited = settings_of(defaults.get("Config"))
    own = {name: value for name, value in settings_of(proxy.get("Config")).items() if inherited.get(name) != value}
    yield from _config_losses("Proxy.Config", own)
    for upstream in proxy.get("Upstreams") or ():
        yield from _config_losses(
            f"upstream {upstream['DestinationName']}: Config", upstream.get("Config"), is_upstream=True
        )


def _config_losses(where: str, config: object, *, is_upstream: bool = False) -> Iterator[str]:
    ignored = ignored_keys(config, is_upstream=is_upstream)
    for name, value in settings_of(config).items():
        is_envoys = name.startswith("envoy_") and not name.startswith(GATEWAY_PREFIXES)
        if name in ignored:
            yield f"{where}.{name} stops working, even with Envoy: {ignored[name]}"
        elif value and name != "envoy_metric_names" and (is_envoys or name in _BALANCING):
            yield f"{where}.{name} stops working with the built-in sidecar: {_REMEDIES.get(name, _USE_ENVOY)}"
