"""The tables of ``cluster.toml`` that declare a local mesh: ``[services.NAME]``, ``[gateways.NAME]`` and ``[mesh]``.

Agents validate them but never run anything from them. ``lictor cluster up -config`` starts the workloads.
"""

import re
import shlex
from collections.abc import Collection, Iterator
from typing import Annotated, Any, Literal

import msgspec

from node.config.reader import Address, File, Setting, TableReader, texts
from raftstate.model.rows.ports import ports_from_pairs, ports_problem

REPLICAS_MAX = 50
_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9_-]{0,61}[A-Za-z0-9])?")


def command(table: TableReader, key: str, default: object = ()) -> tuple[str, ...]:
    """A program and its arguments: a list, or a string that is split as a shell would split it."""
    if not isinstance(table.values.get(key), str):
        return texts(table, key)
    line = table.get(key, "", str, "a string")
    lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    try:
        words = tuple(lexer)
    except ValueError as error:
        table.add_error(key, f"cannot be split into arguments: {str(error).lower()}")
        return ()
    if "$" in line or any(word and not word.strip(lexer.punctuation_chars) for word in words):
        table.add_error(key, 'runs without a shell: for pipes, redirections or variables write ["sh", "-c", "…"]')
    return tuple(shlex.split(line))


def paths(table: TableReader, key: str, default: object = ()) -> tuple[str, ...]:
    """A list of paths."""
    return tuple(str(table.directory / path) for path in texts(table, key))


def named_ports(table: TableReader, key: str, default: object = None) -> dict[str, int]:
    """A table of port numbers by name."""
    ports: dict[str, int] = table.get(key, {}, dict, "a table, such as { http = 8080, grpc = 9090 }")
    is_numeric = all(type(port) is int for port in ports.values())
    if problem := ports_problem(ports_from_pairs(ports.items())) if is_numeric else "each port must be a number":
        table.add_error(key, problem)
        return {}
    return ports


def health_check(table: TableReader, key: str, default: object = None) -> dict[str, Any]:
    """An HTTP path, or a table with a check definition as in Consul."""
    value = table.values.get(key)
    if isinstance(value, str):
        path = table.get(key, "", str, "a string")
        return {"HTTP": path} if path else {}
    definition: dict[str, Any] = table.get(key, {}, dict, 'an HTTP path such as "/health", or a table')
    return definition


Command = Annotated[tuple[str, ...], Setting(read=command)]


class ServiceConfig(msgspec.Struct, frozen=True, kw_only=True):
    """``[services.NAME]``: an app and its sidecar."""

    name: str
    command: Command = ()
    """The app's command. If empty, only the sidecar is started."""
    port: int = 0
    """The first replica's port. Further replicas use consecutive ports. 0 means that the app accepts no calls."""
    ports: Annotated[dict[str, int], Setting(read=named_ports)] = {}
    """Instead of ``port``: the first replica's named ports. The first one is the default."""
    protocol: Literal["", "tcp", "http", "http2", "grpc"] = ""
    """If set, it is written to the service's ``service-defaults``."""
    directory: File = ""
    """Where the command runs. If empty, in the file's directory."""
    ready: Command = ()
    """A command that succeeds once the app serves, for one that accepts connections earlier."""
    check: Annotated[dict[str, Any], Setting(read=health_check)] = {}
    """A health check besides the one of the port: an HTTP path, or a check definition as in Consul."""
    ready_timeout_s: Annotated[float, Setting(1, 3600)] = 40.0
    """How long an instance may take to start."""
    stop_signal: Literal["SIGTERM", "SIGINT", "SIGQUIT"] = "SIGTERM"
    """The signal that stops the app gracefully."""
    upstreams: tuple[str, ...] = ()
    replicas: Annotated[int, Setting(1, REPLICAS_MAX)] = 1
    node: str = ""
    """The node to run on. If empty, the replicas are spread over the client agents."""
    env: dict[str, str] = {}
    """The app's additional variables. ``{upstream.NAME}`` is the address of an upstream."""
    meta: dict[str, str] = {}
    """The instances' metadata. ``{replica}`` is the number of the replica."""
    transparent: bool = False
    """Whether the app runs in a private network, as with ``lictor connect -transparent``."""
    pass_ports: tuple[str, ...] = ()
    """As ``lictor connect -pass``."""
    shared_proxy: bool = False
    """Whether its sidecars run in one process per node, as with ``lictor connect -all``."""

    def instances(self) -> Iterator[tuple[str, int, dict[str, int]]]:
        """Yield the ID, the default port and the named ports of each replica."""
        first = next(iter(self.ports.values()), self.port)
        for number in range(self.replicas):
            ports = {name: port + number for name, port in self.ports.items()}
            yield f"{self.name}-{number + 1}", first + number if first else 0, ports


class GatewayConfig(msgspec.Struct, frozen=True, kw_only=True):
    """``[gateways.NAME]``: a gateway. Its settings come from the configuration entry of the same name."""

    name: str
    kind: Literal["auto", "api", "ingress", "terminating", "mesh"] = "auto"
    node: str = ""
    bind_address: Address = "127.0.0.1"


class MeshFiles(msgspec.Struct, frozen=True):
    """``[mesh]``: the mesh configuration to apply."""

    files: Annotated[tuple[str, ...], Setting(read=paths)] = ()
    """Files or directories for ``lictor apply``."""


class Workloads(msgspec.Struct, frozen=True):
    """Everything that a file declares besides its nodes."""

    services: tuple[ServiceConfig, ...] = ()
    gateways: tuple[GatewayConfig, ...] = ()
    mesh_files: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.services or self.gateways or self.mesh_files)


def read_workloads(top: TableReader, nodes: Collection[str]) -> Workloads:
    """Read the tables, and record their errors in ``top``."""
    services = tuple(table.read(ServiceConfig, {"name": name}) for name, table in _sections(top, "services"))
    gateways = tuple(table.read(GatewayConfig, {"name": name}) for name, table in _sections(top, "gateways"))
    workloads = Workloads(services, gateways, top.table("mesh").read(MeshFiles).files)
    top.problems += _conflicts(workloads, nodes)
    return workloads


def _sections(top: TableReader, key: str) -> Iterator[tuple[str, TableReader]]:
    tables = top.table(key)
    for name in tables.values:
        table = tables.table(name)
        if not _NAME.fullmatch(name):
            table.add_error("", "a name must consist of at most 63 letters and digits, or - and _ between them")
        yield name, table


def _conflicts(workloads: Workloads, nodes: Collection[str]) -> Iterator[str]:
    """Yield an error for each unknown node, and for each name or port that is used twice."""
    names = {name: f"nodes.{name}" for name in nodes}
    ports: dict[int, str] = {}
    sections = [(f"services.{s.name}", s.node, list(s.instances())) for s in workloads.services]
    sections += [(f"gateways.{g.name}", g.node, [(g.name, 0, {})]) for g in workloads.gateways]
    private = {f"services.{s.name}" for s in workloads.services if s.transparent}  # these use no port of the host
    for service in workloads.services:
        if service.transparent and not service.command:
            yield f"services.{service.name}.transparent: it needs a command, which is run in the private network"
        if not service.command and (service.ready or service.stop_signal != "SIGTERM"):
            yield f"services.{service.name}: ready and stop_signal need a command"
        if service.port and service.ports:
            yield f"services.{service.name}.ports: it replaces port: remove one of them"
        if service.transparent and service.shared_proxy:
            yield f"services.{service.name}.shared_proxy: a service with transparent = true needs its own sidecar"
        if service.pass_ports and not service.transparent:
            yield f"services.{service.name}.pass_ports: it needs transparent = true"
    for section, node, instances in sections:
        if node and node not in nodes:
            yield f"{section}.node: {node!r} is not in this file, which defines {', '.join(nodes)}"
        used = {} if section in private else ports  # even so, a number must select one port of the service
        for name, default, named in instances:
            if (other := names.setdefault(name, section)) != section:
                yield f"{section}: the name {name} is already used by {other}: rename one of them"
            key = f"{section}.ports" if named else f"{section}.port"
            for port in named.values() or [default]:
                if port > 65535:
                    yield f"{key}: {name} would use port {port}: choose a lower one"
                elif port and (other := used.setdefault(port, name)) != name:
                    yield f"{key}: {name} would use port {port}, as {other} does: choose another one"
