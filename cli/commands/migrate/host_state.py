"""What works on this host before a move, and must work again after it. Both agents have the API that is used here."""

from collections.abc import Iterator

import msgspec

from cli.api.client import Api
from cli.errors import CliError
from node.migration.units.connection_hold import listening_ports
from raftstate.model.rows.catalog import CRITICAL, KIND_CONNECT_PROXY
lazy from node.api.client.results import AgentServiceRow

MAINTENANCE = "_node_maintenance"
DRAIN_REASON = "lictor migrate host is moving this host"


class HostState(msgspec.Struct, frozen=True):
    """It is saved during a move, so that the command can be repeated while no agent runs."""

    node: str
    services: frozenset[str] = frozenset()
    healthy_services: frozenset[str] = frozenset()
    listening_proxies: frozenset[str] = frozenset()
    upstream_ports: frozenset[int] = frozenset()
    in_maintenance: bool = False
    """Whether the operator has enabled maintenance mode, which then stays on."""
    failing_aliases: frozenset[str] = frozenset()
    """The services that have a critical alias check."""
    published_services: frozenset[str] = frozenset()
    """The services that were in Consul's catalog before a move to Lictor."""
    is_partial: bool = False
    """Whether ACLs hide some of the services."""


def read_host_state(agent: Api) -> HostState:
    """Return the current state. Raises UserFacingError."""
    config = agent.agent.info().fetch()["Config"]
    if config["Server"]:
        raise CliError(f"{config['NodeName']} is a server: only client agents move, and servers stop at the handover")
    listing = agent.agent.services().send()
    services = listing.json()
    checks = agent.agent.checks().fetch()
    # An alias check fails during maintenance, and a TTL check depends on the application's timing.
    probes = [check for check in checks.values() if check["Type"] not in ("alias", "ttl")]
    failing = {check["ServiceID"] for check in probes if check["Status"] == CRITICAL}
    aliases = [check for check in checks.values() if check["Type"] == "alias"]
    ports = listening_ports()
    proxies = {id: service for id, service in services.items() if service.get("Kind") == KIND_CONNECT_PROXY}
    return HostState(
        config["NodeName"],
        frozenset(services),
        frozenset(services.keys() - failing),
        frozenset(id for id, proxy in proxies.items() if proxy["Port"] in ports),
        frozenset(port for proxy in proxies.values() for port in _upstream_ports(proxy) if port in ports),
        MAINTENANCE in checks and checks[MAINTENANCE]["Notes"] != DRAIN_REASON,
        frozenset(check["ServiceID"] for check in aliases if check["Status"] == CRITICAL),
        is_partial=listing.is_filtered,
    )


def _upstream_ports(proxy: AgentServiceRow) -> list[int]:
    return [upstream.get("LocalBindPort", 0) for upstream in proxy["Proxy"].get("Upstreams") or ()]


def missing_listeners(before: HostState, now: HostState) -> str:
    """Return why the host's applications cannot make calls yet, or an empty string."""
    if now.node != before.node:
        return f"the new agent's name is {now.node}: set node_name to {before.node}"
    if services := before.services - now.services:
        return f"these services are not registered: {', '.join(sorted(services))}"
    if proxies := before.listening_proxies - now.listening_proxies:
        return f"these sidecars are not listening: {', '.join(sorted(proxies))}"
    if ports := before.upstream_ports - now.upstream_ports:
        return f"these upstream ports are closed: {', '.join(map(str, sorted(ports)))}"
    return ""


def failing_services(before: HostState, now: HostState) -> str:
    """Return why the host cannot receive calls yet, or an empty string."""
    services = (before.healthy_services & now.services) - now.healthy_services
    return f"these services fail their checks: {', '.join(sorted(services))}" if services else ""


def failing_aliases(before: HostState, now: HostState) -> str:
    """Return why sidecars are still out of service after maintenance mode has ended, or an empty string."""
    services = now.failing_aliases - before.failing_aliases
    return f"these services fail their alias checks: {', '.join(sorted(services))}" if services else ""


def move_warnings(agent: Api, state: HostState) -> Iterator[str]:
    """Yield what a move interrupts."""
    services = agent.agent.services().fetch().values()
    for name in sorted({service["Service"] for service in services if service.get("Kind") != KIND_CONNECT_PROXY}):
        instances = agent.health.service(name, passing=True).fetch()
        if all(instance["Node"]["Node"] == state.node for instance in instances):
            yield f"{name} has no healthy instance on another host, so it is unavailable during the move"
    for session in agent.sessions.of_node(state.node).fetch():
        yield f"session {session['Name'] or session['ID']} ends, and loses any lock: move standbys before leaders"
    if state.listening_proxies:
        yield "connections through this host's sidecars are closed when the sidecars stop"
