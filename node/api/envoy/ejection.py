"""Which HTTP instances Envoy ejects if no ``PassiveHealthCheck`` is configured. Pure.

Envoy judges each instance alone, so errors on a single URL can eject all of them. That is harmless without a failover
target, because Envoy then keeps using them. With one, all other requests would fail over. In that case Envoy counts
the responses that a sidecar sends for a dead or hung app, which have a header, and few of the app's own.

Without a failover target, an instance is ejected after ten 502, 503 or 504 in a row, or 85% 5xx among at least two
requests in 2 s. Under a hash policy, it takes five 5xx in a row, or at least five requests. With a failover target,
it takes five errors of the sidecar in a row, or 85% 500s in 2 s while at least three instances had five requests
each.
"""

from node.api.envoy.types import EnvoyConfig
from proxy.message.local_reply import APP_DOWN_HEADER, APP_FAILURES, FAILURES_TO_EJECT

METADATA_KEY = "lictor.app_down"
"""In the bootstrap of an Envoy that sends the header. Adding it to a running Envoy would close its connections."""
APP_FAILURE_FLAGS = tuple(flag for flags in APP_FAILURES.values() for flag in flags)

_WITHOUT_FAILOVER: EnvoyConfig = {
    "enforcing_failure_percentage": 100,
    "failure_percentage_threshold": 85,
    "failure_percentage_minimum_hosts": 1,
    "failure_percentage_request_volume": 2,
    "enforcing_consecutive_gateway_failure": 100,
    "consecutive_gateway_failure": 10,
    "interval": "2s",
    "base_ejection_time": "10s",
    "max_ejection_time": "60s",
}
"""Ejects an instance that fails nearly all requests of an interval.

After each ejection, a failing instance gets calls for one interval, so that must be short. A quiet caller never fills
it, so a run of 502, 503 or 504 responses also ejects.
"""
_WITH_FAILOVER: EnvoyConfig = {
    **_WITHOUT_FAILOVER,
    "failure_percentage_minimum_hosts": 3,
    "failure_percentage_request_volume": 5,
    "consecutive_gateway_failure": FAILURES_TO_EJECT,
}
"""Only `APP_FAILURES` are gateway failures here. 500s count only while at least three instances are busy."""
_WITH_HASH: EnvoyConfig = {
    **_WITHOUT_FAILOVER,
    "failure_percentage_request_volume": FAILURES_TO_EJECT,
    "consecutive_gateway_failure": FAILURES_TO_EJECT,
    "consecutive_5xx": FAILURES_TO_EJECT,
    "enforcing_consecutive_5xx": 100,
}
"""An ejection moves users away from their sessions, so it takes as many errors as in the built-in proxy."""


def default_detection(*, has_failover: bool, by_hash: bool) -> EnvoyConfig:
    """Return the fields of a cluster's outlier detection."""
    if has_failover:
        return _WITH_FAILOVER
    return _WITH_HASH if by_hash else _WITHOUT_FAILOVER


def failover_errors() -> EnvoyConfig:
    """Return the protocol option that decides which responses are errors, for a cluster with a failover target."""
    headers = (
        {"name": APP_DOWN_HEADER, "present_match": True},
        {"name": ":status", "string_match": {"exact": "500"}},
    )
    rules = [{"http_response_headers_match": {"headers": [header]}} for header in headers]
    return {"outlier_detection": {"error_matcher": {"or_match": {"rules": rules}}}}


def mark_dead_app(mesh_listener: EnvoyConfig) -> None:
    """Add the header to the responses that Envoy sends if its application fails."""
    mapper = {
        "filter": {"response_flag_filter": {"flags": list(APP_FAILURE_FLAGS)}},
        "headers_to_add": [{"header": {"key": APP_DOWN_HEADER, "value": "true"}}],
    }
    for chain in mesh_listener["filter_chains"]:
        for network_filter in chain["filters"]:
            manager = network_filter.get("typed_config", {})
            if (replies := manager.get("local_reply_config")) is not None:
                manager["local_reply_config"] = {**replies, "mappers": [*replies.get("mappers", ()), mapper]}
