"""Settings for calls to one upstream. Pure.

The upstream's ``config`` in the service registration overrides its routing plan (the compiled discovery chain), which
overrides the defaults.
"""

from collections.abc import Mapping
from collections.abc import Set as AbstractSet

from proxy.clusters.balancer_options import PEAK_EWMA, POLICIES, BalancerOptions
from proxy.http.options import (
    HEAD_BYTES_ALLOWANCE,
    HEAD_BYTES_MAX,
    HEADER_COUNT_ALLOWANCE,
    RESPONSE_HEADERS_MAX,
    HttpOptions,
    OutboundOptions,
)
from raftstate.model.proxy.plan import CONNECT_TIMEOUT_S, Plan, ResolverNode
from raftstate.model.proxy.sidecar import SidecarSelf
from raftstate.model.values.durations import input_duration_s

CONSECUTIVE_5XX = 5
BASE_EJECTION_S = 30.0
MAX_EJECTION_S = 300.0
EJECTION_PERCENT_MAX = 10

_NUMBERS = frozenset(
    (
        "connect_timeout_ms", "failures_to_eject", "max_attempts", "panic_threshold", "request_timeout_ms",
        "slow_start_ms", "try_timeout_ms",
    )
)  # fmt: skip
_LIMITS = frozenset(("max_concurrent_requests", "max_connections", "max_pending_requests"))
_PASSIVE_NUMBERS = frozenset(("enforcing_consecutive_5xx", "max_ejection_percent", "max_failures"))
_PASSIVE_TIMES = frozenset(("base_ejection_time", "interval"))
_NESTED = {"limits": _LIMITS, "passive_health_check": _PASSIVE_NUMBERS | _PASSIVE_TIMES}
_KNOWN = _NUMBERS | _NESTED.keys() | {"load_balancer", "locality", "protocol"}


class UpstreamSettings:
    """The settings in an upstream's ``config``, with defaults.

    :func:`ignored_settings` lists those that are invalid or unknown.
    """

    def __init__(self, config: Mapping[str, object], me: SidecarSelf | None, *, http: bool = False) -> None:
        """``me`` describes the local sidecar, for locality-aware load balancing.

        ``http`` is whether calls are HTTP requests, whose responses feed outlier detection.
        """
        policy = str(config.get("load_balancer") or PEAK_EWMA)
        self.connect_timeout_s = number(config.get("connect_timeout_ms"), CONNECT_TIMEOUT_S * 1000) / 1000
        locality = str(config.get("locality") or "")
        self.balancer = BalancerOptions(
            policy=policy if policy in POLICIES else PEAK_EWMA,
            panic_threshold=panic_threshold(config),
            failures_to_eject=max(1, int(number(config.get("failures_to_eject"), 1))),
            prefer_node=me.node if me and locality == "node" else "",
            prefer_zone=me.zone if me and locality in ("node", "zone") else "",
            slow_start_s=number(config.get("slow_start_ms"), 0.0) / 1000,
            connect_timeout_s=self.connect_timeout_s,
        )
        passive = config.get("passive_health_check")
        if isinstance(passive, Mapping):
            self.balancer = _outlier_detection(self.balancer, passive, http=http)
        self._config = config
        self._me = me

    def balancer_of(self, node: ResolverNode | None) -> BalancerOptions:
        """Return the load balancing options for a resolver's target; the upstream's own settings take precedence."""
        if node is None:
            return self.balancer
        balancing, options = node.balancing, self.balancer
        if balancing.policy and "load_balancer" not in self._config:
            options = options._replace(
                policy=balancing.policy,
                choice_count=balancing.choice_count,
                ring_size_min=balancing.ring_size_min,
                ring_size_max=balancing.ring_size_max,
            )
        if balancing.locality and "locality" not in self._config and self._me is not None:
            preferred_node = self._me.node if balancing.locality == "node" else ""
            options = options._replace(prefer_node=preferred_node, prefer_zone=self._me.zone)
        if "connect_timeout_ms" not in self._config:
            options = options._replace(connect_timeout_s=node.connect_timeout_s)
        return options


def ignored_settings(config: Mapping[str, object]) -> list[str]:
    """Return the settings in an upstream's ``config`` that have no effect, each with the reason.

    Such settings can reach the proxy because registrations are not validated.
    """
    problems = _unknown(config, _KNOWN, "") + _non_numeric(config, _NUMBERS, "")
    if "panic_threshold" in config and not problems and number(config["panic_threshold"], 0.0) > 1:
        problems.append(f"panic_threshold: {config['panic_threshold']!r} must be between 0 and 1")
    for key, known in _NESTED.items():
        part = config.get(key, {})
        if not isinstance(part, Mapping):
            problems.append(f"{key}: it must be an object")
            continue
        problems += _unknown(part, known, f"{key}.") + _non_numeric(part, known - _PASSIVE_TIMES, f"{key}.")
        for name in sorted(_PASSIVE_TIMES & known & part.keys()):
            value = part[name]
            try:
                input_duration_s(value if isinstance(value, str | int | float) else str(value))
            except ValueError as error:
                problems.append(f"{key}.{name}: {error}")
    if (policy := config.get("load_balancer")) and policy not in POLICIES:
        problems.append(f"load_balancer: {policy!r} must be one of {', '.join(POLICIES)}")
    if (locality := config.get("locality")) and locality not in ("node", "zone"):
        problems.append(f"locality: {locality!r} must be node or zone")
    return problems


def _unknown(part: Mapping[str, object], known: AbstractSet[str], prefix: str) -> list[str]:
    return [f"{prefix}{key} (known: {', '.join(sorted(known))})" for key in part if key not in known]


def _non_numeric(part: Mapping[str, object], names: AbstractSet[str], prefix: str) -> list[str]:
    configured = [(name, part[name]) for name in sorted(names & part.keys())]
    return [
        f"{prefix}{name}: {value!r} must be a number of 0 or more"
        for name, value in configured
        if isinstance(value, bool) or not isinstance(value, int | float) or value < 0
    ]


def resolvers_by_target(plan: Plan | None) -> dict[str, ResolverNode]:
    """Map each target to its resolver, or to a resolver that fails over to it."""
    nodes = [node for node in plan.nodes.values() if isinstance(node, ResolverNode)] if plan is not None else []
    by_failover_target = {target: node for node in reversed(nodes) for target in node.failover}
    return by_failover_target | {node.target: node for node in nodes}


def _outlier_detection(options: BalancerOptions, passive: Mapping[str, object], *, http: bool) -> BalancerOptions:
    """Return the outlier detection settings for a passive health check.

    Source: ``PassiveHealthCheck`` of Consul's service-defaults, with the defaults of Envoy's outlier detection.
    """
    base_s = _seconds(passive.get("base_ejection_time")) or BASE_EJECTION_S
    return options._replace(
        failures_to_eject=max(1, int(number(passive.get("max_failures"), 0)) or CONSECUTIVE_5XX),
        base_ejection_s=base_s,
        max_ejection_s=max(MAX_EJECTION_S, base_s),
        passive_health_check=http,
        enforced_share=min(1.0, number(passive.get("enforcing_consecutive_5xx"), 100) / 100),
        ejected_share_max=min(1.0, number(passive.get("max_ejection_percent"), EJECTION_PERCENT_MAX) / 100),
        interval_s=_seconds(passive.get("interval")),
    )


def _seconds(value: object) -> float:
    try:
        return max(0.0, input_duration_s(value)) if isinstance(value, str | int | float) else 0.0
    except ValueError:
        return 0.0  # the value comes from a registration, which is not validated


def panic_threshold(config: Mapping[str, object]) -> float:
    """Return that setting of an upstream: a fraction from 0 to 1, or 0 if the value is out of range."""
    fraction = number(config.get("panic_threshold"), 0.0)
    # A larger value may be meant as a percentage. Clamping it to 1 would ignore all health checks.
    return fraction if fraction <= 1 else 0.0


def number(value: object, default: float) -> float:
    """Return a setting if it is a number of 0 or more, else the default."""
    return float(value) if isinstance(value, int | float) and value >= 0 else default


def http_options(name: str, config: Mapping[str, object]) -> OutboundOptions:
    """Return the HTTP options in an upstream's ``config``.

    The keys are ``request_timeout_ms``, ``try_timeout_ms``, ``max_attempts`` and, under ``limits``,
    ``max_connections``, ``max_concurrent_requests`` and ``max_pending_requests``. Settings that Consul also has use
    Consul's names.
    """
    raw_limits = config.get("limits")
    limits: Mapping[str, object] = raw_limits if isinstance(raw_limits, Mapping) else {}
    return OutboundOptions(
        http=HttpOptions(
            service=name,
            response_head_bytes_max=HEAD_BYTES_MAX + HEAD_BYTES_ALLOWANCE,
            response_header_count_max=RESPONSE_HEADERS_MAX + HEADER_COUNT_ALLOWANCE,
            response_timeout_s=number(config.get("request_timeout_ms"), 0) / 1000,
        ),
        try_timeout_s=number(config.get("try_timeout_ms"), 0) / 1000,
        attempts_max=max(1, int(number(config.get("max_attempts"), 3))),
        requests_max=int(number(limits.get("max_concurrent_requests"), 10_000)),
        pending_max=int(number(limits.get("max_pending_requests"), 1_000)),
        connections_max=int(number(limits.get("max_connections"), 20_000)),
    )
