"""The lines that a sidecar or gateway prints when it is ready, and when its configuration changes."""

import os
from collections.abc import Iterator, Mapping
from itertools import chain

from node.host.process_state.records import RECORDER
from node.host.process_state.status import LOCKED_OUT
from node.processes.sidecar.plan import SidecarPlan
from node.processes.sidecar.ready_line import READY
from node.processes.sidecar.upstreams import UpstreamSpec
from proxy.config.configuration import Configuration
from proxy.config.mesh_gateway import GatewayRouting
from proxy.logs.backlog import printed
from proxy.logs.console import print_status
from proxy.logs.sidecar_logs import label
from proxy.roles.options import BoundPorts
from raftstate.model.proxy.external import ExternalService
from raftstate.model.proxy.sidecar import SidecarUpstream, by_key
from raftstate.model.proxy.sidecar_changes import difference
from raftstate.model.rows.catalog import GATEWAYS, KIND_MESH_GATEWAY
from raftstate.model.values.address import LOOPBACK, host_port
from raftstate.model.values.clusters import describe_cluster, describe_service, split_qualified_name


class StatusLines:
    """Prints the state of one proxy, without repeating what is unchanged."""

    def __init__(self, plan: SidecarPlan) -> None:
        self._plan = plan
        self._upstreams: tuple[SidecarUpstream, ...] = ()
        self._external: tuple[ExternalService, ...] = ()
        self._lines: dict[str, str] = {}
        """The last line about each upstream, external service or cluster."""
        self._registered = True
        self._is_leaving = False
        self._token_error = ""
        self._was_deregistered = False
        """As of the last update with a valid token. If so, nobody needs this proxy to get a new token."""
        self._records_lockout = not plan.shared
        """The record is for an agent that has lost this registration, as a wiped server has."""

    def print_ready(self, config: Configuration, ports: BoundPorts, upstream_addresses: Mapping[str, str]) -> None:
        """Print the proxy's identity and addresses."""
        plan = self._plan
        workers = f", {plan.workers} workers" if plan.workers > 1 else ""
        what = "Gateway" if plan.gateway else "Sidecar of"
        lines = [f"{what} {plan.service} ({plan.service_id}) {READY}, pid {os.getpid()}{workers}"]
        lines.append(f"  identity  {config.leaf.service_uri if config.leaf else '?'}")
        if plan.gateway:
            for host, number in plan.serving.mesh_gateway_addresses:
                lines.append(f"  listening {host_port(host, number)}")
        else:
            description = (
                f"for the app at {host_port(plan.app_address, plan.app_port)}"
                if plan.app_port
                else "accepts no calls: the app has no port"
            )
            lines.append(f"  public    {host_port(plan.public.host, ports.public_port)}  {description}")
            if plan.namespace is not None:
                lines.append(f"  network   {plan.namespace.describe()}")
            for name, address in upstream_addresses.items():
                lines.append(f"  upstream  {name} -> {address}  ({UpstreamSpec(name).variable}_ADDR)")
        if ports.admin_port:
            lines.append(f"  admin     http://{LOOPBACK}:{ports.admin_port}/stats")
        log_status(*lines)

    def print_changes(self, config: Configuration, token_error: str, *, is_leaving: bool = False) -> None:
        """Print what an applied update has changed."""
        if is_leaving and not self._is_leaving:
            log_status(
                f"{self._plan.service_id} was deregistered: calls in flight have {config.drain_s:g} s to finish"
            )
        elif self._is_leaving and not is_leaving and config.registered:
            log_status(f"{self._plan.service_id} is registered again, and accepts calls")
        self._is_leaving = is_leaving
        if not token_error:
            self._was_deregistered = is_leaving or not config.registered
        self._print_registration(config.registered, token_error)
        self._print_gateway(config)
        previous = self._upstreams
        self._upstreams = config.upstreams
        for _, _, changed in difference(previous, config.upstreams):
            for upstream in changed:
                self._print_once(upstream.name, _upstream_line(upstream))

    def hand_over(self) -> None:
        """A replaced process may keep running, but its token no longer matters."""
        self._records_lockout = False
        RECORDER.report("", "")

    def _print_registration(self, registered: bool, token_error: str) -> None:
        service_id = self._plan.service_id
        if token_error != self._token_error:
            log_status(_token_line(self._plan, token_error) if token_error else "The ACL token is accepted again")
            if self._records_lockout:
                RECORDER.report(LOCKED_OUT if token_error and not self._was_deregistered else "", service_id)
        elif registered and not self._registered:
            log_status(f"{service_id} is registered again, and accepts calls")
        elif self._registered and not registered:
            log_status(f"{service_id} was deregistered: its inbound calls were closed, and new ones are rejected")
        self._token_error = token_error
        self._registered = registered

    def _print_gateway(self, config: Configuration) -> None:
        plan = self._plan
        if config.external is not None:
            for _, _, changed in difference(self._external, config.external):
                for service in changed:
                    self._print_once(service.name, _external_service_line(service))
            self._external = config.external
            if not config.external:
                advice = f"write a terminating-gateway entry named {plan.service}"
                self._print_once("", f"The gateway has no external services: {advice}")
        elif plan.gateway == KIND_MESH_GATEWAY:
            for cluster, line in _cluster_lines(config.mesh_gateway):
                self._print_once(cluster, line)
        elif plan.gateway and config.upstreams_known and not config.upstreams:
            advice = f"write an {plan.gateway} entry named {plan.service} (docs/tasks/ingress.md)"
            self._print_once("", f"The gateway has no listener: {advice}")

    def _print_once(self, subject: str, line: str) -> None:
        if self._lines.get(subject) != line:
            self._lines[subject] = line
            log_status(line)


def log_status(*lines: str) -> None:
    """Print status lines in one write, so that a reader sees all or none, and keep them for ``lictor logs``."""
    print_status("\n".join(label() + line for line in lines))
    for line in lines:
        printed.info("%s", line.strip())


def _token_line(plan: SidecarPlan, error: str) -> str:
    """Return the message for a rejected ACL token."""
    effect = "keeps serving its last routes" if plan.gateway in GATEWAYS else "rejects incoming calls"
    return (
        f"{plan.service_id} gets no more configuration and {effect}: {error}. Restart it with a valid token, or"
        " update its -token-file and send SIGUSR2 to reload"
    )


def _upstream_line(upstream: SidecarUpstream) -> str:
    """Return the status line of an upstream or a gateway listener."""
    if upstream.error:
        return f"upstream {upstream.name}: {upstream.error}"
    if upstream.listener is not None:
        return _listener_line(upstream)
    if upstream.authorizes and upstream.loopback_port:
        return f"inbound requests need {upstream.name}"
    if upstream.loopback_port:
        return f"upstream {upstream.name} is this service's own port {upstream.loopback_port}"
    name = split_qualified_name(upstream.destination)[0] if upstream.cluster else upstream.service
    return f"upstream {upstream.name} routes to {describe_service(name, upstream.cluster)}, {_instances(upstream)}"


def _listener_line(listener: SidecarUpstream) -> str:
    """Return the status line of a gateway listener."""
    tls = " with TLS" if listener.listener is not None and listener.listener.tls is not None else ""
    instances = f"{_instances(listener)} behind it"
    return f"listener {listener.name}: {listener.protocol}{tls} on port {listener.bind_port}, {instances}"


def _external_service_line(service: ExternalService) -> str:
    """Return the status line of an external service."""
    if not service.endpoints:
        return f"service {service.name}: no address, because it has neither an instance nor a Destination"
    addresses = ", ".join(host_port(endpoint.host, endpoint.port) for endpoint in service.endpoints[:5])
    tls = "with TLS origination" if service.tls is not None else "without TLS origination"
    return f"service {service.name}: {service.protocol} to {addresses}, {tls}"


def _instances(upstream: SidecarUpstream) -> str:
    """Count the instances that calls may go to, with or without a routing plan."""
    count = len(by_key(upstream.endpoints if upstream.plan is None else chain(*upstream.targets.values())))
    return f"{count} instance{'' if count == 1 else 's'}"


def _cluster_lines(routing: GatewayRouting) -> Iterator[tuple[str, str]]:
    """Yield a status line for each linked cluster, with the cluster as its key."""
    if routing.is_known and not routing.clusters:
        yield "", "The gateway has nothing to relay until this cluster is federated or peered"
    for name, cluster in routing.clusters.items():
        if cluster.gateways is not None:
            healthy = sum(gateway.healthy for gateway in cluster.gateways)
            nat = "" if cluster.dialable else ", behind NAT"
            yield name, f"{describe_cluster(name)}: {healthy} of {len(cluster.gateways)} mesh gateways healthy{nat}"
