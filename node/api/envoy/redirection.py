"""Envoy's probes of its redirection rules; see `raftstate.model.proxy.redirection`. Pure.

The probes are TCP health checks. Those that are redirected reach the outbound listener, which logs them to the agent.
"""

from typing import Any

from node.api.envoy import denied_calls, listeners, types
from node.api.envoy.snapshot import Snapshot
from node.api.envoy.types import EnvoyConfig, address, extension
from raftstate.model.proxy.redirection import (
    LOOP_PROBE,
    MISSING,
    PROBE_INTERVAL_S,
    UNVERIFIED,
    port_probe,
    rules_probe,
    state_of,
)

PROBES = "redirection_probes"
PROBE_SINK = "redirection_probe_sink"
"""The cluster that sends the probes, and the filter chain and empty cluster that end them."""
VALID_S = 4 * PROBE_INTERVAL_S
"""How long a probe counts. Envoy buffers its log for a second."""


def probe_addresses(snapshot: Snapshot) -> tuple[str, ...]:
    """Return the addresses that show the rules, a loop, and each unprotected port."""
    return rules_probe(snapshot.self.bind_port), LOOP_PROBE, *map(port_probe, snapshot.self.local_ports)


def probe_clusters(snapshot: Snapshot, outbound_port: int) -> dict[str, EnvoyConfig]:
    """Return both clusters."""
    interval = f"{PROBE_INTERVAL_S:g}s"
    check = {
        "timeout": "1s",
        "interval": interval,
        "no_traffic_interval": interval,
        "healthy_threshold": 1,
        "unhealthy_threshold": 1,
        "reuse_connection": False,
        "tcp_health_check": {},
    }
    endpoints = [{"endpoint": {"address": address(host, outbound_port)}} for host in probe_addresses(snapshot)]
    assignment = {"cluster_name": PROBES, "endpoints": [{"lb_endpoints": endpoints}]}
    return {
        PROBES: {"name": PROBES, "type": "STATIC", "load_assignment": assignment, "health_checks": [check]},
        PROBE_SINK: {"name": PROBE_SINK, "type": "STATIC", "load_assignment": {"cluster_name": PROBE_SINK}},
    }


def probe_chain() -> EnvoyConfig:
    """Return the filter chain that logs and closes a probe."""
    common = {**denied_calls.agent_log(PROBES), "custom_tags": [{"tag": PROBES, "literal": {"value": "1"}}]}
    proxy = listeners.tcp_proxy(types.LOCAL_APP, PROBES, {"cluster": PROBE_SINK})  # this variant has no retries
    proxy["typed_config"]["access_log"] = [
        extension(PROBES, "envoy.extensions.access_loggers.grpc.v3.TcpGrpcAccessLogConfig", common_config=common)
    ]
    return {"name": PROBE_SINK, "filters": [proxy]}


class EnvoyRedirection:
    """Derives the state of an Envoy's rules from its log."""

    def __init__(self) -> None:
        self._seen: dict[str, float] = {}
        self._since: float | None = None

    def record(self, common: Any, now: float) -> bool:
        """Record a log entry's common properties if they are a probe's. Return whether they are."""
        if PROBES not in common.custom_tags:
            return False
        self._seen = {host: at for host, at in self._seen.items() if now - at < VALID_S}
        if len(self._seen) < 8:
            self._seen[common.downstream_local_address.socket_address.address[:15]] = now
        return True

    def state(self, snapshot: Snapshot | None, now: float) -> str:
        """Return the state; empty unless Envoy is in transparent mode."""
        if snapshot is None or not snapshot.is_transparent:
            self._since = None
            return ""
        self._since = now if self._since is None else self._since
        has_rules, loops, *unprotected = (
            host in self._seen and now - self._seen[host] < VALID_S for host in probe_addresses(snapshot)
        )
        state = state_of(has_rules=has_rules and not any(unprotected), loops=loops)
        return UNVERIFIED if state == MISSING and now - self._since < VALID_S else state
