"""Reaches an instance of another cluster through one of several mesh gateways.

An endpoint's key does not include its gateways. They can therefore come and go, and the mode can change, without
affecting calls or the balancer's state.
"""

import random
import ssl
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import NamedTuple

from proxy.errors import ConnectFailed
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpstream
from raftstate.model.rows.mesh_gateway import LOCAL, GatewayPath, HostPort, RoutedName, cluster_label, instance_route
from raftstate.model.values.address import host_port
from raftstate.model.values.caller_name import caller_name
from raftstate.model.values.clusters import describe_cluster
from raftstate.model.values.identity import Identity
from raftstate.model.values.name_case import name_key

ATTEMPTS_MAX = 3
SUSPECT_S = 10.0
"""How long a gateway that could not be reached is tried last."""
SESSION_AGE_MAX_S = 240.0
"""Sessions through gateways are replaced after this long.

A gateway cannot ask for that, because it does not see their contents. This moves them off a process that is draining
after a reload, and spreads them over new gateways.
"""
_NETWORK_CAUSES = ("refused", "timeout", "closed")
_ALERTS = {
    "UNRECOGNIZED_NAME": "has no route to the instance",
    "INTERNAL_ERROR": "cannot reach the instance or the next gateway",
}
"""What the TLS alerts of a gateway mean."""


class Via(NamedTuple):
    """The gateways that lead to one instance, and the name by which they route to it."""

    cluster: str
    path: GatewayPath
    name: RoutedName


def must_reopen(old: Via | None, new: Via | None) -> bool:
    """Whether a session that was opened on the old path may be on a route that the new one lacks."""
    if old is None or new is None:
        return old is not new
    before, now = old.path, new.path
    return before.mode != now.mode or not {*before.addresses, *before.beyond} <= {*now.addresses, *now.beyond}


def server_name_of(caller: Identity, cluster: str, via: Via | None) -> str:
    """Return the SNI of a call to an instance in ``cluster``."""
    origin = cluster_label(caller.trust_domain, caller.datacenter) if cluster else ""
    name = caller_name(caller.service, caller.instance, origin)
    return name if via is None else via.name.server_name(name)


def via_of(endpoint: Endpoint, paths: Mapping[str, GatewayPath]) -> Via | None:
    """Return the gateways to an endpoint; None if it is dialed directly."""
    path = paths.get(endpoint.cluster)
    if path is None:
        return None
    route = instance_route(endpoint.node, endpoint.gateway or endpoint.service, endpoint.service_id)
    return Via(endpoint.cluster, path, RoutedName(route, path.cluster_label))


def paths_to(callees: Iterable[Endpoint], upstreams: Iterable[SidecarUpstream]) -> dict[str, GatewayPath]:
    """Return the gateways, by cluster, of the upstreams that route to these instances."""
    services = {(name_key(callee.service), callee.cluster) for callee in callees}
    return {
        target.cluster: upstream.gateway_paths[target.cluster]
        for upstream in upstreams
        if upstream.plan is not None
        for target in upstream.plan.targets.values()
        if target.cluster in upstream.gateway_paths and (name_key(target.service), target.cluster) in services
    }


def explain_alert(error: BaseException | None) -> str:
    """Return what a gateway reports with the TLS alert in an error; empty if there is no such alert."""
    reason = str(error.reason) if isinstance(error, ssl.SSLError) else ""
    return next((f"{text}; see its log" for alert, text in _ALERTS.items() if alert in reason), "")


def no_gateway(via: Via) -> str:
    """Return the error message for a path without gateways."""
    where = "this cluster" if via.path.mode == LOCAL else describe_cluster(via.cluster)
    return f"no mesh gateway is registered in {where}; start one there: lictor gateway -kind mesh"


class GatewayDialer:
    """Chooses gateways at random, fails over between them, and remembers which were unreachable."""

    def __init__(self) -> None:
        self._suspect_until: dict[HostPort, float] = {}

    def suspect(self, gateway: HostPort) -> None:
        """Try this gateway last for a while."""
        self._suspect_until[gateway] = time.monotonic() + SUSPECT_S

    async def dial[T](self, via: Via, timeout_s: float, attempt: Callable[[HostPort, float], Awaitable[T]]) -> T:
        """Call ``attempt`` with a gateway and a timeout until it succeeds. Raises :class:`ConnectFailed`."""
        now = time.monotonic()
        deadline = now + timeout_s
        self._suspect_until = {address: until for address, until in self._suspect_until.items() if until > now}
        gateways = sorted(via.path.addresses, key=lambda item: (self._suspect_until.get(item, 0.0), random.random()))
        gateways = gateways[:ATTEMPTS_MAX]
        cause, problems = "refused", []
        for gateway in gateways:
            remaining_s = deadline - time.monotonic()
            if remaining_s <= 0:
                break
            try:
                return await attempt(
                    gateway, remaining_s if gateway == gateways[-1] else min(remaining_s, timeout_s / 2)
                )
            except ConnectFailed as error:
                if alert := explain_alert(error.__cause__):
                    problems.append(f"mesh gateway {host_port(*gateway)} {alert}")
                elif error.cause in _NETWORK_CAUSES and error.__cause__ is not None:
                    self.suspect(gateway)
                    cause = "timeout" if error.cause == "timeout" else cause
                    problems.append(f"mesh gateway: {error}")
                else:
                    raise  # the destination or this proxy has failed, so another gateway would not help
        raise ConnectFailed(cause, "; ".join(problems) or no_gateway(via))
