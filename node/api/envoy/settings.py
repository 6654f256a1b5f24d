"""Envoy's settings for calls to an upstream: balancing, timeouts, limits, ejection, locality. Pure.

They have the same sources as a Lictor sidecar's (:mod:`proxy.clusters.settings`): the registration, then the
configuration entries, then the plan, then the defaults.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from node.api.envoy import ejection, messages
from node.api.envoy.types import EnvoyConfig, is_http
from proxy.clusters.balancer_options import MAGLEV, PEAK_EWMA, RING_HASH, ROUND_ROBIN, BalancerOptions
from proxy.clusters.settings import UpstreamSettings
from raftstate.model.proxy.plan import ResolverNode
from raftstate.model.proxy.sidecar import Endpoint, SidecarSelf, SidecarUpstream

UNLIMITED = 1_000_000
"""Replaces Envoy's default limits (1,024 connections and requests), which a Lictor sidecar does not have."""
FAILOVER_OVERPROVISIONING = 1_000_000
"""Overprovisioning factor in percent: a priority gets all calls while 0.01% of its instances are healthy."""
YEAR_S = 366 * 86_400.0
"""Maximum duration sent to Envoy, which rejects durations of thousands of years."""
LOCALITY_OVERPROVISIONING = 140
"""Overprovisioning factor for local instances: if fewer than 1/1.4 of them are healthy, some calls spill over."""
_LB_POLICIES = {"random": "RANDOM", "round_robin": "ROUND_ROBIN", "ring_hash": "RING_HASH", "maglev": "MAGLEV"}


class ClusterSettings:
    """Settings of one cluster of an upstream. ``node``: its resolver, if there is a plan."""

    def __init__(self, upstream: SidecarUpstream, sidecar: SidecarSelf, node: ResolverNode | None = None) -> None:
        self._config: Mapping[str, Any] = upstream.config
        self._is_http = is_http(upstream.protocol)
        options = UpstreamSettings(upstream.config, sidecar, http=self._is_http).balancer_of(node)
        if options.policy == PEAK_EWMA:
            # Envoy lacks this policy, and its least_request prefers an instance that fails quickly.
            options = options._replace(policy=ROUND_ROBIN)
        self._options: BalancerOptions = options
        self._ejects_by_default = self._is_http and not options.passive_health_check
        self._has_failover = node is not None and bool(node.failover)

    def cluster(self) -> EnvoyConfig:
        """Return the cluster's fields."""
        options = self._options
        return {
            "lb_policy": _LB_POLICIES.get(options.policy, "LEAST_REQUEST"),
            "connect_timeout": seconds(options.connect_timeout_s),
            "common_lb_config": {
                # As in Lictor's balancer, health is ignored when no instance is healthy (0 would mean never).
                "healthy_panic_threshold": {"value": max(1.0, options.panic_threshold * 100)},
                # By default, a health change within 1 s of the previous update reaches the load balancer 1 s late.
                # Until then, an ejected instance would still be picked, and use up all of a call's attempts.
                "update_merge_window": "0s",
            },
            # A critical check closes no connection: it may be the remote agent that is down, not the instance.
            "ignore_health_on_host_removal": True,
            "circuit_breakers": self._circuit_breakers(),
            "outlier_detection": self._outlier_detection(),
            **self._balancer(),
        }

    def protocol_options(self) -> EnvoyConfig:
        """Return the fields of the cluster's HTTP protocol options that belong to outlier detection."""
        return ejection.failover_errors() if self._ejects_by_default and self._has_failover else {}

    def _balancer(self) -> EnvoyConfig:
        options = self._options
        slow_start_field = {"slow_start_config": {"slow_start_window": seconds(options.slow_start_s)}}
        slow_start = slow_start_field if options.slow_start_s else {}
        if options.policy == "ring_hash":
            sizes = {
                "minimum_ring_size": options.ring_size_min,
                "maximum_ring_size": max(options.ring_size_max, options.ring_size_min),
            }
            return {"ring_hash_lb_config": sizes}
        if options.policy == "round_robin":
            return {"round_robin_lb_config": slow_start} if slow_start else {}
        if options.policy in ("random", "maglev"):
            return {}
        return {"least_request_lb_config": {"choice_count": max(options.choice_count, 2), **slow_start}}

    def _circuit_breakers(self) -> EnvoyConfig:
        limits = self._config.get("limits")
        limits = limits if isinstance(limits, Mapping) else {}
        return circuit_breakers(
            max_connections=as_uint32(limits.get("max_connections")),
            max_pending_requests=as_uint32(limits.get("max_pending_requests")),
            max_requests=as_uint32(limits.get("max_concurrent_requests")),
        )

    def _outlier_detection(self) -> EnvoyConfig:
        """Return the outlier detection. It ejects unreachable instances, and those that return 5xx."""
        options = self._options
        failures = min(options.failures_to_eject, 2**32 - 1)
        enforcing_percent = round(options.enforced_share * 100)
        by_hash = options.policy in (RING_HASH, MAGLEV)
        defaults = ejection.default_detection(has_failover=self._has_failover, by_hash=by_hash)
        return {
            "split_external_local_origin_errors": True,
            "consecutive_local_origin_failure": failures,
            "enforcing_consecutive_local_origin_failure": enforcing_percent,
            "enforcing_local_origin_success_rate": 0,
            "consecutive_5xx": failures,
            "enforcing_consecutive_5xx": enforcing_percent if options.passive_health_check else 0,
            "enforcing_consecutive_gateway_failure": 0,
            "enforcing_success_rate": 0,
            "base_ejection_time": seconds(options.base_ejection_s),
            "max_ejection_time": seconds(max(options.max_ejection_s, options.base_ejection_s)),
            "interval": seconds(options.interval_s or 1.0),
            "max_ejection_percent": round(options.ejected_share_max * 100),
            # As in Lictor's balancer, one instance can always be ejected, even if it is one of two.
            "always_eject_one_host": True,
            # A passing check (node.api.envoy.envoy_health_checks) does not show that the instance can be reached.
            "successful_active_health_check_uneject_host": False,
            **(defaults if self._ejects_by_default else {}),
        }

    def priorities(self, groups: Sequence[Sequence[Endpoint]]) -> tuple[list[list[Endpoint]], int]:
        """Split each priority group by locality, and return the groups with Envoy's overprovisioning factor.

        The factor is 0 with a single priority. It applies to the whole cluster, so with failover targets, calls also
        stay on local instances until none of them is usable.
        """
        tests = self._locality_tests()
        priority_groups = [part for group in groups for part in _split_by_locality(group, tests)]
        if len(groups) > 1:
            return priority_groups, FAILOVER_OVERPROVISIONING
        return priority_groups, LOCALITY_OVERPROVISIONING if tests else 0

    def _locality_tests(self) -> list[Callable[[Endpoint], bool]]:
        node = self._options.prefer_node
        zone = self._options.prefer_zone
        tests: list[Callable[[Endpoint], bool]] = []
        if node:
            tests.append(lambda endpoint: endpoint.node == node)
        if zone:
            tests.append(lambda endpoint: endpoint.zone == zone)
        return tests


def _split_by_locality(group: Sequence[Endpoint], tests: list[Callable[[Endpoint], bool]]) -> list[list[Endpoint]]:
    parts = []
    remaining = list(group)
    for is_local in tests:
        parts.append([item for item in remaining if is_local(item)])
        remaining = [item for item in remaining if not is_local(item)]
    return [*parts, remaining]


def circuit_breakers(
    *, max_connections: int | None = None, max_pending_requests: int | None = None, max_requests: int | None = None
) -> EnvoyConfig:
    """Return circuit breakers; None means no limit."""
    threshold = {
        "priority": "DEFAULT",
        "max_connections": UNLIMITED if max_connections is None else max_connections,
        "max_pending_requests": UNLIMITED if max_pending_requests is None else max_pending_requests,
        "max_requests": UNLIMITED if max_requests is None else max_requests,
        "max_retries": 100,
    }
    return {"thresholds": [threshold]}


def configured_timeout(setting_ms: float, default_s: float = 0.0) -> str:
    """Return a duration that is configured in milliseconds, such as ``local_connect_timeout_ms``."""
    timeout_ms = as_uint32(setting_ms)
    return seconds(timeout_ms / 1000 if timeout_ms else default_s)


def exact_balance(setting: object) -> EnvoyConfig:
    """Return a listener's field for ``balance_…_connections``, which spreads connections evenly over threads."""
    return {"connection_balance_config": {"exact_balance": {}}} if setting == "exact_balance" else {}


def local_app_circuit_breakers(sidecar: SidecarSelf) -> EnvoyConfig:
    """Return the limit of connections to the app (``max_inbound_connections``)."""
    return circuit_breakers(max_connections=as_uint32(sidecar.settings.max_inbound_connections) or None)


def tracing_fields(sidecar: SidecarSelf) -> EnvoyConfig:
    """Return a connection manager's tracing fields; empty if no tracer is configured.

    As in Consul, the default is to trace only requests whose headers ask for it. Envoy decides by request ID, so
    every request needs one.
    """
    tracing = custom_message(sidecar, "envoy_listener_tracing_json")
    if tracing is None and not sidecar.settings.envoy_tracing_json:
        return {}
    return {"tracing": tracing or {"random_sampling": {"value": 0.0}}, "generate_request_id": True}


def custom_message(sidecar: SidecarSelf, name: str) -> EnvoyConfig | None:
    """Return an Envoy message that is configured as JSON text; None if there is no valid one."""
    message = messages.parse_custom_message(name, getattr(sidecar.settings, name))
    return None if message is None else dict(message)


def as_uint32(value: object) -> int | None:
    """Return a non-negative number, clamped to Envoy's uint32; None for any other value."""
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value < float("inf"):
        return None
    return min(int(value), 2**32 - 1)


def seconds(value: float) -> str:
    """Return a duration in protobuf's JSON form; one year if it is too long for Envoy, or NaN."""
    if not value <= YEAR_S:
        value = YEAR_S
    return f"{value:.9f}".rstrip("0").rstrip(".") + "s"
