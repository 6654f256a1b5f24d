"""The processes of a local mesh, derived from ``cluster.toml``. Pure."""

import re
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import cycle
from typing import Any

import msgspec

from cli.api.local_nodes import DIR_VARIABLE
from cli.errors import UsageError
from cli.local.cluster.app_launcher import launch_command, placeholders
from cli.local.cluster.checks import check_of
from node.api.client.address import DEFAULT_ADDRESS
from node.config.local_cluster import Placement
from node.processes.sidecar.upstreams import UpstreamSpec, merge, parse_upstreams
from proxy.transparent.settings import parse_pass
from raftstate.model.values.clusters import qualified_name
lazy from node.config.settings import ClusterConfig
lazy from node.config.workloads import GatewayConfig, ServiceConfig

SERVICE = "service"
GATEWAY = "gateway"
PROXY = "proxy"
PORT_PLACEHOLDER = "{port}"
REPLICA_PLACEHOLDER = "{replica}"
"""It is replaced only in ``meta``, because programs such as ClickHouse use this text themselves."""
_UPSTREAM_PLACEHOLDER = re.compile(r"\{upstream\.[^{}]*\}")


class Workload(msgspec.Struct, frozen=True):
    """One supervised process: a gateway, a sidecar that runs its app as a child, a shared proxy, or an app of one."""

    name: str
    """The ID of its instance."""
    role: str
    service: str
    node: str
    arguments: tuple[str, ...]
    """The arguments for ``lictor``, without the flags that select the agent."""
    command: tuple[str, ...] = ()
    port: int = 0
    env: dict[str, str] = {}
    ports: dict[str, int] = {}
    """The named ports. The first is ``port``."""
    proxy: str = ""
    """The shared proxy that runs its sidecar, if any. The process is then only the app."""
    upstreams: str = ""
    """Its upstreams, if they are not among the arguments."""
    directory: str = ""
    ready: tuple[str, ...] = ()
    stop_signal: str = "SIGTERM"
    sidecar_port: int = 0
    """With automatic ports, that of the mesh listener. The upstreams use the following ones."""
    meta: dict[str, str] = {}
    check: dict[str, Any] = {}
    """The definition of its declared health check."""

    def app_command(self, relay_port: int) -> list[str]:
        """Return the command that starts its app. ``relay_port`` is that of the pytest plugin's relay, or 0."""
        upstreams = self.upstreams
        if "-upstreams" in self.arguments:
            upstreams = self.arguments[self.arguments.index("-upstreams") + 1]
        if "-transparent" in self.arguments:
            relay_port = 0  # its private network does not reach the relay
        prefixes = {spec.name: spec.variable for spec in parse_upstreams(upstreams)}
        templates = [key for key, value in self.env.items() if _UPSTREAM_PLACEHOLDER.search(value)]
        if prefixes and (templates or relay_port):
            return launch_command(self.command, self.service, prefixes, templates, relay_port)
        return list(self.command)

    @property
    def makes_calls(self) -> bool:
        """Whether it can call any service."""
        return self.role != SERVICE or bool(self.upstreams or {"-upstreams", "-transparent"} & set(self.arguments))

    def upstream_ports(self) -> Iterator[tuple[UpstreamSpec, int]]:
        """Yield each of ``upstreams`` with its local port, which is 0 if the sidecar picks it."""
        for number, spec in enumerate(parse_upstreams(self.upstreams), 1):
            yield spec, self.sidecar_port + number if self.sidecar_port else 0

    def proxy_file(self) -> bytes:
        """Return the ``-proxy`` file that gives a sidecar its automatic ports."""
        upstreams = []
        for spec, port in self.upstream_ports():
            service = qualified_name(spec.service, spec.cluster)
            fields = {"name": spec.name, "service": service, "port": spec.port_name or spec.port, "bind_port": port}
            upstreams.append({key: value for key, value in fields.items() if value})
        entry = {"name": self.service, "port": self.port, "public_port": self.sidecar_port, "upstreams": upstreams}
        return msgspec.json.encode({"services": [entry]})

    @property
    def process_name(self) -> str:
        """The workload whose process stands for this one."""
        return self.proxy if self.proxy and not self.command else self.name

    @property
    def host_port(self) -> int:
        """The port on which the app that we start listens on the host; 0 if there is none."""
        return self.port if self.command and "-transparent" not in self.arguments else 0


def workloads_of(config: ClusterConfig, placement: Placement | None = None) -> list[Workload]:
    """Return the shared proxies, the instances in the file's order, and the gateways. Raises :class:`UsageError`."""
    agents = [name for name, node in config.nodes.items() if not node.is_server] or list(config.nodes)
    placement = placement or Placement()
    workloads = [
        instance for service in config.workloads.services for instance in _instances(service, agents, placement)
    ]
    nodes = {workload.proxy: workload.node for workload in workloads if workload.proxy}
    proxies = [Workload(name, PROXY, name, node, ("connect", "-all")) for name, node in nodes.items()]
    return proxies + workloads + [_gateway(gateway, agents[0]) for gateway in config.workloads.gateways]


def agent_variables(workload: Workload, config: ClusterConfig) -> dict[str, str]:
    """Return the variable that names an app's agent, if the default address is not in the app's cluster.

    Some libraries prefer the variable to their own arguments, so it is set only where it is needed.
    """
    addresses = {name: node.http_endpoint for name, node in config.nodes.items()}
    if workload.role != SERVICE or workload.node not in addresses or DEFAULT_ADDRESS in addresses.values():
        return {}
    if "-transparent" in workload.arguments:  # its private network does not reach that address
        return {}
    if DIR_VARIABLE in workload.env:  # the address would override it
        return {}
    if addresses[workload.node].startswith("["):  # python-consul rejects IPv6 addresses
        return {}
    return {"CONSUL_HTTP_ADDR": addresses[workload.node]}


def teardown_steps(workloads: Sequence[Workload]) -> list[dict[str, str]]:
    """Return the groups of workloads that stop in turn when the whole cluster stops, with the signal for each.

    After SIGTERM, a proxy keeps its upstreams open for its app's last calls. One without an app of ours has nothing
    to wait for, so it gets SIGINT. That includes the shared proxies, because they stop after their apps.
    """
    shared_proxies = [item for item in workloads if item.role == PROXY]
    others = [item for item in workloads if item.role != PROXY]
    return [
        {item.name: item.stop_signal if item.command else "SIGINT" for item in group}
        for group in (others, shared_proxies)
    ]


def literal_placeholders(service: ServiceConfig) -> list[str]:
    """Return the keys in which ``{replica}`` reaches the app unchanged, although it looks like a placeholder."""
    texts = {"command": " ".join(service.command), "ready": " ".join(service.ready), "check": str(service.check)}
    texts |= {f"env.{key}": value for key, value in service.env.items()}
    return [key for key, text in texts.items() if REPLICA_PLACEHOLDER in text]


def _instances(service: ServiceConfig, agents: list[str], placement: Placement) -> Iterator[Workload]:
    upstreams = ",".join(service.upstreams)
    try:
        merge(parse_upstreams(upstreams))
    except UsageError as error:
        raise UsageError(f"services.{service.name}.upstreams: {error}") from None
    _check_upstream_placeholders(service)
    is_automatic = bool(placement.port_block) and not service.transparent
    listeners = 1 + len(parse_upstreams(upstreams))
    flags = ("-upstreams", upstreams) if upstreams and not is_automatic else ()
    nodes = cycle([service.node] if service.node else agents)
    for replica, ((name, port, ports), node) in enumerate(zip(service.instances(), nodes, strict=False), 1):
        meta = {key: value.replace(REPLICA_PLACEHOLDER, str(replica)) for key, value in service.meta.items()}
        variables = {f"PORT_{key.upper().replace('-', '_')}": str(number) for key, number in ports.items()}
        yield Workload(
            name,
            SERVICE,
            service.name,
            node,
            () if service.shared_proxy else ("connect", "-service-id", name, *flags, *_transparent_flags(service)),
            tuple(_expand(word, port, ports, meta) for word in service.command),
            port,
            ({"PORT": str(port)} if port else {})
            | variables
            | {key: _expand(value, port, ports, meta) for key, value in service.env.items()},
            ports,
            proxy=f"proxy@{node}" if service.shared_proxy else "",
            upstreams=upstreams if service.shared_proxy or is_automatic else "",
            directory=service.directory,
            ready=tuple(_expand(word, port, ports, meta) for word in service.ready),
            stop_signal=service.stop_signal,
            sidecar_port=placement.automatic_port(f"sidecar of {name}", listeners) if is_automatic else 0,
            meta=meta,
            check=check_of(service, port, partial(_expand, port=port, ports=ports, meta=meta)),
        )


def _check_upstream_placeholders(service: ServiceConfig) -> None:
    known = placeholders({spec.name: "" for spec in parse_upstreams(",".join(service.upstreams))})
    for key, value in service.env.items():
        for placeholder in _UPSTREAM_PLACEHOLDER.findall(value):
            if placeholder not in known:
                advice = f"use one of {', '.join(sorted(known))}" if known else "add it to upstreams"
                raise UsageError(f"services.{service.name}.env.{key}: {placeholder} names no upstream: {advice}")


def _expand(text: str, port: int, ports: dict[str, int], meta: dict[str, str]) -> str:
    """Replace ``{port}``, ``{port.NAME}`` and ``{meta.KEY}``."""
    for key, value in meta.items():
        text = text.replace(f"{{meta.{key}}}", value)
    for name, number in ports.items():
        text = text.replace(f"{{port.{name}}}", str(number))
    return text.replace(PORT_PLACEHOLDER, str(port))


def _transparent_flags(service: ServiceConfig) -> tuple[str, ...]:
    passed = ",".join(service.pass_ports)
    try:
        parse_pass(passed)
    except ValueError as error:
        raise UsageError(f"services.{service.name}.pass_ports: {error}") from None
    if not service.transparent:
        return ()
    return ("-transparent", "-pass", passed) if passed else ("-transparent",)


def _gateway(gateway: GatewayConfig, default_node: str) -> Workload:
    kind = () if gateway.kind == "auto" else ("-kind", gateway.kind)
    arguments = ("gateway", "-name", gateway.name, "-bind-address", gateway.bind_address, *kind)
    return Workload(gateway.name, GATEWAY, gateway.name, gateway.node or default_node, arguments)
