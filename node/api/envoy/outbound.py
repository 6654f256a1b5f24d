"""Envoy's outbound listener in transparent mode, which selects an upstream by a connection's original destination.

Only filter chains and their matcher depend on the mesh's services, so a change drains no other connection. Pure.
"""

import json
import socket
from collections.abc import Mapping
from typing import Any

from node.api.envoy import listeners, redirection, types
from node.api.envoy.snapshot import Snapshot
from node.api.envoy.types import EnvoyConfig, address, extension
from node.api.envoy.withdrawn_endpoints import cluster_name
from node.host.ipv6 import HAS_IPV6
from raftstate.model.proxy.plan import CONNECT_TIMEOUT_S
from raftstate.model.proxy.redirection import RELAY_PRIORITY
from raftstate.model.proxy.sidecar import SidecarUpstream
from raftstate.model.proxy.transparent import VIRTUAL_V6, TransparentConfig, ipv6_of, upstream_name

LISTENER = types.OUTBOUND_LISTENER
PASSTHROUGH = "passthrough"
REJECTED = "rejected"
CONNECTIONS_MAX = 50_000
_NEVER_PASSED = rf"(127|0|24[0-9]|25[0-5])\..*|::1?|{VIRTUAL_V6.network_address}.*"
"""Virtual addresses without an upstream, and loopback addresses, at which the listener would connect to itself."""


def outbound_listener(
    snapshot: Snapshot, config: TransparentConfig, upstream_chains: Mapping[str, EnvoyConfig], *, report: bool
) -> EnvoyConfig:
    """Return the listener. ``upstream_chains``: the filter chains by upstream. ``report``: log probes."""
    chains = {
        name: {**chain, "name": f"{types.UPSTREAM}{name} {chain['name']}"} for name, chain in upstream_chains.items()
    }
    others: list[EnvoyConfig] = [{"name": REJECTED, "filters": []}]  # a chain without filters closes the connection
    if not config.mesh_destinations_only:
        proxy = listeners.tcp_proxy(PASSTHROUGH, PASSTHROUGH)
        proxy["typed_config"]["max_connect_attempts"] = 1
        others.append({"name": PASSTHROUGH, "filters": [proxy]})
    probes = redirection.probe_addresses(snapshot) if report else ()
    others += [redirection.probe_chain()] if report else []
    ipv6 = {"additional_addresses": [{"address": address("::1", config.outbound_port)}], "freebind": True}
    names = {name: chain["name"] for name, chain in chains.items()}
    return {
        "name": LISTENER,
        "address": address("127.0.0.1", config.outbound_port),
        **(ipv6 if HAS_IPV6 else {}),  # freebind, because the network namespace may have IPv6 disabled
        "traffic_direction": "OUTBOUND",
        "listener_filters": [types.ORIGINAL_DST],
        "filter_chain_matcher": _matcher(config, names, {item.name: item for item in snapshot.upstreams}, probes),
        "filter_chains": [*chains.values(), *others],
    }


def passthrough_cluster() -> EnvoyConfig:
    """Return the cluster that connects to a connection's original destination, without TLS."""
    limits = {"max_connections": CONNECTIONS_MAX, "max_pending_requests": CONNECTIONS_MAX}
    priority = {"level": socket.SOL_SOCKET, "name": socket.SO_PRIORITY, "int_value": RELAY_PRIORITY}
    return {
        "name": PASSTHROUGH,
        "upstream_bind_config": {"socket_options": [priority]},
        "type": "ORIGINAL_DST",
        "lb_policy": "CLUSTER_PROVIDED",
        "connect_timeout": f"{CONNECT_TIMEOUT_S:g}s",
        "circuit_breakers": {"thresholds": [limits]},
    }


def _matcher(
    config: TransparentConfig,
    chains: Mapping[str, str],
    upstreams: Mapping[str, SidecarUpstream],
    probes: tuple[str, ...],
) -> EnvoyConfig:
    """Return the matcher that selects a filter chain. ``chains`` has the chains' names by upstream."""
    by_address = dict.fromkeys(probes, _use(redirection.PROBE_SINK))
    by_port: dict[str, dict[str, EnvoyConfig]] = {}
    for service in config.services:
        action = _use(chains.get(upstream_name(service.name), REJECTED))
        if (upstream := upstreams.get(upstream_name(service.name))) is not None:
            action = _at_default_port(upstream, action)
        by_address |= dict.fromkeys((service.address, ipv6_of(service.address), *service.manual_addresses), action)
        by_address |= dict.fromkeys(service.ambiguous_addresses, _use(REJECTED))
        for instance in service.direct:
            chain = chains.get(upstream_name(service.name, instance.id, instance.port_name), REJECTED)
            by_port.setdefault(instance.address, {})[str(instance.port)] = _use(chain)
    for service in config.services:
        for route in service.routes:
            chain = chains.get(route.upstream(service.name), REJECTED)
            by_port.setdefault(route.address, {})[str(route.port)] = _use(chain)
    other = _use(REJECTED if config.mesh_destinations_only else PASSTHROUGH)
    for host, actions in by_port.items():
        by_address.setdefault(host, {"matcher": _exact("DestinationPortInput", actions, other)})
    regex = {"safe_regex": {"google_re2": {}, "regex": _NEVER_PASSED}}
    predicate = {"single_predicate": {"input": _input("DestinationIPInput"), "value_match": regex}}
    unknown = {
        "matcher_list": {"matchers": [{"predicate": predicate, "on_match": _use(REJECTED)}]},
        "on_no_match": other,
    }
    return _exact("DestinationIPInput", by_address, {"matcher": unknown}) if by_address else unknown


def _at_default_port(upstream: SidecarUpstream, action: EnvoyConfig) -> EnvoyConfig:
    """Restrict an action to the numbers that select the default port, which is the only one that Envoy can call."""
    rejected = _use(REJECTED)
    if upstream.ports:
        exceptions = {str(number): action for number, name in upstream.ports.items() if not name}
        otherwise = rejected
    else:
        exceptions = {str(number): rejected for number, name in upstream.target_ports.items() if name}
        otherwise = action
    return {"matcher": _exact("DestinationPortInput", exceptions, otherwise)} if exceptions else otherwise


def _exact(kind: str, actions: dict[str, EnvoyConfig], otherwise: EnvoyConfig) -> EnvoyConfig:
    return {"matcher_tree": {"input": _input(kind), "exact_match_map": {"map": actions}}, "on_no_match": otherwise}


def _input(kind: str) -> EnvoyConfig:
    return extension(kind, f"envoy.extensions.matching.common_inputs.network.v3.{kind}")


def _use(chain: str) -> EnvoyConfig:
    return {"action": extension("chain", "google.protobuf.StringValue", value=chain)}


def upstream_names(snapshot: Snapshot | None) -> list[str]:
    """Return the resource names of the upstreams that share the listener."""
    return [cluster_name(item) for item in snapshot.upstreams if item.on_demand] if snapshot is not None else []


def parse_state(state: str) -> dict[str, str]:
    """Return the state of each upstream from the listener's version, a JSON object. Invalid state is ignored."""
    try:
        states: Any = json.loads(state)
    except ValueError, RecursionError:
        return {}
    return {name: text for name, text in states.items() if isinstance(text, str)} if isinstance(states, dict) else {}
