"""``lictor cluster``: run a cluster on this machine."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path

from cli.api.connection import given_token, setting
from cli.api.local_nodes import DIR_VARIABLE, cluster_dir_flag
from cli.commands.local import datacenters as datacenter_commands
from cli.commands.local import down, faults, logs
from cli.commands.local.leaders import with_former_leader
from cli.commands.local.selection import (
    DIR_AND_TOKEN_FLAGS,
    TOKEN_FLAGS,
    dir_argument_of,
    directory_of,
    federation_of,
    layout_of,
    supervisor_of,
    supervisors_of,
    targets_of,
)
from cli.commands.local.tables import NODE_COLUMNS, node_row
from cli.commands.local.watch import watch
from cli.errors import UsageError, UserFacingError
from cli.local.cluster.call_faults import CallFaults
from cli.local.cluster.datacenters import Datacenters, full_name
from cli.local.cluster.layout import Layout, Plan, tables_of, write_plan
from cli.local.cluster.mesh import Mesh, WorkloadStatus, with_node_health
from cli.local.cluster.ownership import disown, remove
from cli.local.cluster.ports import PortsInUse, free_offset, port_offset, require_free_ports
from cli.local.cluster.processes import DEAD, PAUSED, forget_children
from cli.local.cluster.settling import settle
from cli.local.cluster.supervisor import READY_TIMEOUT_S, Supervisor
from cli.terminal.flags import Args, Commands, Flag, duration, whole_number
from cli.terminal.output import echo, has_colours, note, print_json, print_table

DEFAULT_SERVERS = 3
DEFAULT_CLIENTS = 2

commands = Commands()


@commands.add(
    "cluster up",
    Flag("config", "start the nodes, services and gateways of this cluster.toml, and apply its mesh files", "FILE"),
    Flag("servers", f"number of servers (default {DEFAULT_SERVERS})", "N", parse=whole_number),
    Flag("clients", f"number of client agents (default {DEFAULT_CLIENTS})", "N", parse=whole_number),
    Flag("datacenters", "number of identical datacenters to start and federate (default 1)", "N", parse=whole_number),
    Flag(
        "port-offset",
        "add this to every port; auto finds free ports other than the standard ones",
        "N",
        parse=port_offset,
        aliases=("port-base",),
    ),
    Flag("ipv6", "listen on ::1 instead of 127.0.0.1", switch=True),
    cluster_dir_flag,
    *TOKEN_FLAGS,
    example="-servers 3 -clients 2",
)
def up(args: Args) -> None:
    """Start servers and client agents as separate processes, or the whole mesh of a cluster.toml."""
    if federation := _federation_to_start(args):
        datacenter_commands.up(federation, dir_argument_of(federation.layout))
        return
    supervisor = _from_file(args) if args.given("config") else _from_flags(args)
    layout = supervisor.layout
    mesh = _mesh(supervisor)
    try:
        started_nodes = supervisor.start(supervisor.names)
        if not started_nodes:
            echo(f"The cluster in {layout.directory} is already running: {', '.join(supervisor.names)}.")
        else:
            _wait(supervisor, started_nodes)
        if args.given("config"):
            mesh.reconcile()
        else:
            mesh.start(layout.workloads)
    finally:
        forget_children()
    _print_workloads(mesh.status())
    if supervisor.config.workloads and not layout.record:
        note(
            f"To start its services and gateways: lictor cluster up -config {layout.config}{dir_argument_of(layout)}"
        )
    _note_stopped(supervisor, {name: supervisor.state(name) for name in supervisor.names})
    clients = [name for name in supervisor.names if name not in supervisor.servers]
    agent_address = supervisor.http_addr((clients or supervisor.names)[0])
    echo(f"Leader: {supervisor.leader() or '(none yet)'}.  Agent: {agent_address}")
    if agent_address != "127.0.0.1:8500":
        echo(f"  export LICTOR_HTTP_ADDR={agent_address}")
        echo(f"  or, for any running node: export {DIR_VARIABLE}={shlex.quote(str(layout.directory.absolute()))}")
    if token_file := supervisor.config.acl_token_file:
        echo(f"  export LICTOR_HTTP_TOKEN_FILE={shlex.quote(token_file)}")
    dir_argument = dir_argument_of(layout)
    echo(f"Next: lictor members; lictor cluster status{dir_argument}; lictor cluster down{dir_argument}")


def _federation_to_start(args: Args) -> Datacenters | None:
    """Return the datacenters that the directory has or the flags ask for; None for a single cluster."""
    layout = directory_of(args)
    count = args.number("datacenters", 1)
    existing = len(layout.datacenters) or int(layout.exists)
    advice = "Use another -dir, or lictor cluster down -remove first"
    if args.given("config") and (count != 1 or existing > 1):
        raise UsageError("-config describes one datacenter: start each file with a -dir of its own")
    if existing and args.given("datacenters") and count != existing:
        raise UsageError(f"-datacenters is {count}, but {layout.directory} has {existing}. {advice}")
    if count != 1 and not existing:
        offset = args.value("port-offset") if args.given("port-offset") else 0
        plan = Plan(*_node_counts(args), offset or 0, args.boolean("ipv6"))
        _set_apart(layout)
        datacenter_commands.create(layout, plan, count, auto_ports=offset is None)
    if federation := federation_of(args):
        _reject_conflicting_flags(args, next(iter(federation.supervisors.values())))
    return federation


def _node_counts(args: Args) -> tuple[int, int]:
    return args.number("servers", DEFAULT_SERVERS), args.number("clients", DEFAULT_CLIENTS)


def _from_file(args: Args) -> Supervisor:
    from cli.local.cluster.user_config import adopt, new_placement

    layout = directory_of(args)
    file = Path(args.text("config"))
    flags = [flag for flag in ("servers", "clients", "ipv6") if args.given(flag)]
    if flags and tables_of(file).get("nodes"):
        raise UsageError(f"-{flags[0]} cannot be used with -config: the file specifies the nodes and their addresses")
    if layout.record or layout.is_generated:
        placement = layout.placement
    else:
        offset = args.value("port-offset") if args.given("port-offset") else 0
        plan = Plan(*_node_counts(args), offset or 0, args.boolean("ipv6"))
        _set_apart(layout, file)
        placement = new_placement(layout, file, plan, auto_ports=offset is None)
    adopt(layout, file, placement, has_token=_has_token(args))
    supervisor = Supervisor(layout, token=given_token(args))
    _reject_conflicting_flags(args, supervisor)
    return supervisor


def _has_token(args: Args) -> bool:
    return any(setting(args, flag.name) for flag in TOKEN_FLAGS)  # its file may not exist yet


def _from_flags(args: Args) -> Supervisor:
    layout = layout_of(args)
    if layout.found_config and not any(_conflicts(args, supervisor := supervisor_of(args))):
        note(f"Note: using {layout.config}, whose nodes have data. For an empty cluster, use another -dir")
        return supervisor
    layout = directory_of(args)
    if layout.exists:
        supervisor = Supervisor(layout, token=given_token(args))
        _reject_conflicting_flags(args, supervisor)
        return supervisor
    plan = _plan(args)
    _set_apart(layout)
    write_plan(layout, plan)
    try:
        supervisor = Supervisor(layout, token=given_token(args))
        require_free_ports(supervisor.config.nodes.values())
    except PortsInUse as error:
        remove(layout)  # the next attempt may choose other ports
        offset = free_offset(plan.servers, plan.clients)
        raise PortsInUse(f"{error}. For free ports, use -port-offset {offset}") from None
    except UserFacingError:
        remove(layout)
        raise
    return supervisor


def _set_apart(layout: Layout, file: Path | None = None) -> None:
    """Keep a new cluster apart from one that ``lictor agent`` has started for its directory."""
    found = layout.discovered()
    if found.found_config is None or (file is not None and file.resolve() == found.config.resolve()):
        return
    disown(found)
    if file is None:
        note(f"Warning: this is a new, empty cluster, because the flags differ from {found.config}, which has data")


def _mesh(supervisor: Supervisor) -> Mesh:
    return Mesh(supervisor, lambda text: echo(f"  {text}"))


def _print_workloads(workloads: Sequence[WorkloadStatus]) -> None:
    rows = [
        (
            workload.name,
            workload.role,
            workload.pid or "-",
            workload.state,
            workload.health,
            workload.node,
            workload.port or "-",
            ", ".join(f"{name} at {address}" for name, address in workload.upstreams.items()) or "-",
        )
        for workload in workloads
    ]
    if rows:
        echo()
        print_table(("Instance", "Role", "Pid", "State", "Health", "Node", "Port", "Upstreams"), rows)
        echo()


def _plan(args: Args) -> Plan:
    """Return the nodes and ports that the flags specify. Raises :class:`UsageError` if they are invalid."""
    offset = args.value("port-offset") if args.given("port-offset") else 0
    plan = Plan(*_node_counts(args), offset or 0, args.boolean("ipv6"))
    if offset is None:
        return replace(plan, port_offset=free_offset(plan.servers, plan.clients, standard=False))
    return plan


def _note_stopped(supervisor: Supervisor, states: Mapping[str, str]) -> None:
    """Print how to restart dead nodes, services and gateways, and resume paused ones."""
    layout = supervisor.layout
    paused = [name for name, state in states.items() if state == PAUSED]
    if dead := [name for name, state in states.items() if state == DEAD]:
        note(f"To start {_stopped_label(supervisor.names, dead, 'dead')}: lictor cluster up{dir_argument_of(layout)}")
    if paused:
        command = f"lictor cluster resume {' '.join(paused)}{dir_argument_of(layout)}"
        note(f"To resume {_stopped_label(supervisor.names, paused, 'paused')}: {command}")


def _stopped_label(nodes: Sequence[str], names: Sequence[str], state: str) -> str:
    return f"the {state} nodes" if set(names) <= set(nodes) else ", ".join(names)


def _note_partition(layout: Layout, partitioned: Sequence[str]) -> None:
    if partitioned:
        heal_command = f"lictor cluster heal{dir_argument_of(layout)}"
        note(f"Partitioned from the other nodes: {', '.join(partitioned)}. To undo it: {heal_command}")


def _reject_conflicting_flags(args: Args, supervisor: Supervisor) -> None:
    if problem := next(_conflicts(args, supervisor), ""):
        advice = "Use another -dir, or lictor cluster down -remove first"
        raise UsageError(f"{supervisor.layout.config} {problem}. {advice}")


def _conflicts(args: Args, supervisor: Supervisor) -> Iterator[str]:
    """Yield the conflicts between an existing cluster and the flags."""
    servers = len(supervisor.config.servers())
    clients = len(supervisor.names) - servers
    for flag, count in (("servers", servers), ("clients", clients)):
        if args.given(flag) and args.number(flag) != count:
            yield f"describes {count} {flag}, not {args.number(flag)}"
    if args.boolean("ipv6") and not any(":" in node.http_address for node in supervisor.config.nodes.values()):
        yield "describes a cluster on IPv4"
    offset = args.value("port-offset") if args.given("port-offset") else None
    if record := supervisor.layout.record:
        current = None if record.placement.port_block else record.placement.port_offset
        if args.given("port-offset") and offset != current:
            yield "was started with other ports, so -port-offset would be ignored"
        return
    current_ports = {name: node.http_port for name, node in supervisor.config.nodes.items()}
    requested_ports = {} if offset is None else Plan(servers, clients, offset).ports()
    if requested_ports and current_ports != {name: ports["http_port"] for name, ports in requested_ports.items()}:
        yield "has other ports, so -port-offset would be ignored"


def _wait(supervisor: Supervisor, names: list[str]) -> None:
    missing = supervisor.missing_servers()
    partitioned = supervisor.partitioned_nodes()
    _show_progress(supervisor, names, leader=not (missing or partitioned))
    _note_partition(supervisor.layout, partitioned)
    if missing and not supervisor.leader():
        verb = "start" if any(supervisor.state(name) == DEAD for name in missing) else "resume"
        next_command = f"lictor cluster {verb} {' '.join(missing)}{dir_argument_of(supervisor.layout)}"
        echo(f"No leader yet: a majority of the servers must be running. Next: {next_command}")


def _show_progress(supervisor: Supervisor, names: list[str], *, leader: bool) -> None:
    if not has_colours():
        echo(f"Starting {', '.join(names)} …")
        supervisor.wait_ready(names, lambda text: echo(f"  {text}"), leader=leader)
        return
    from rich.console import Console

    console = Console(highlight=False)
    with console.status(f"Starting {', '.join(names)} …"):
        supervisor.wait_ready(names, lambda text: console.print(f"  [green]✓[/green] {text}"), leader=leader)


@commands.add(
    "cluster status",
    cluster_dir_flag,
    Flag("json", "print JSON", switch=True),
    Flag("watch", "show a live table and events until Ctrl-C; into a pipe, print only the events", switch=True),
    *TOKEN_FLAGS,
    example="-watch",
)
def status(args: Args) -> int:
    """Show the status of every node, service and gateway (exit code 1 if one is dead)."""
    if args.boolean("watch"):
        watch(supervisors_of(args), as_json=args.boolean("json"))
        return 0
    if federation := federation_of(args):
        return datacenter_commands.status(
            federation, dir_argument_of(federation.layout), as_json=args.boolean("json")
        )
    supervisor = supervisor_of(args)
    nodes = supervisor.status(asks_clients=args.boolean("json"))
    workloads = with_node_health(supervisor, nodes, _mesh(supervisor).status())
    states = {node.name: node.state for node in nodes} | {workload.name: workload.state for workload in workloads}
    if args.boolean("json"):
        print_json([*map(asdict, nodes), *map(asdict, workloads)])
    else:
        print_table(NODE_COLUMNS, map(node_row, nodes))
        _print_workloads(workloads)
        if reason := supervisor.lost_quorum():
            note(f"The quorum is lost: {reason}")
        _note_stopped(supervisor, states)
        _note_partition(supervisor.layout, supervisor.partitioned_nodes())
        heal_command = f"lictor cluster heal{dir_argument_of(supervisor.layout)}"
        for name, slowness in supervisor.slow_servers().items():
            note(f"{name} is slow: {slowness}. To undo it: {heal_command}")
        for fault in CallFaults(supervisor).current():
            note(f"Fault {fault}. To undo it: {heal_command}")
        if denied_node := next((node for node in nodes if node.denied), None):
            note(f"Note: term and applied index are hidden: {denied_node.error} Give a token: -token-file FILE")
    return int(DEAD in states.values())


@commands.add(
    "cluster start",
    Flag("no-wait", "do not wait until they are ready", switch=True),
    *DIR_AND_TOKEN_FLAGS,
    arguments="NAME…",
    example="leader",
)
def start(args: Args) -> None:
    """Start stopped nodes, services or gateways.

    After lictor cluster kill leader, the NAME leader stands for the server that was killed.
    """
    args = with_former_leader(args, DEAD)
    wait = not args.boolean("no-wait")
    if federation := federation_of(args):
        targets = federation.find_all(args.positional)
        started = datacenter_commands.start(federation, targets, wait=wait)
        for target in targets:
            if target not in started:
                _note_not_started(*target, full_name(target))
        return
    supervisor = supervisor_of(args)
    names = supervisor.find_all(args.positional)
    try:
        started_names = supervisor.start(name for name in names if name in supervisor.names)
        if started_names and wait:
            _wait(supervisor, started_names)
        workloads = [workload for workload in supervisor.layout.workloads if workload.name in names]
        started_names += _mesh(supervisor).start(workloads, wait=wait)
    finally:
        forget_children()
    for name in names:
        if name not in started_names:
            _note_not_started(supervisor, name, name)


def _note_not_started(supervisor: Supervisor, name: str, label: str) -> None:
    if supervisor.state(name) == PAUSED:
        echo(f"{label} is paused. Next: lictor cluster resume {name}{dir_argument_of(supervisor.layout)}")
    else:
        echo(f"{label} is already running.")


@commands.add("cluster restart", *DIR_AND_TOKEN_FLAGS, arguments="NAME…", example="api")
def restart(args: Args) -> None:
    """Stop and start nodes, services or gateways, one at a time."""
    for (supervisor, _), label in targets_of(args):
        faults.stop(args.with_positional(label))
        start(args.with_positional(label))
        settle(supervisor)


@commands.add("cluster add", *DIR_AND_TOKEN_FLAGS, arguments="FILE", example="worker.toml")
def add(args: Args) -> None:
    """Start the [services.NAME] of another file in the running cluster."""
    from cli.local.cluster.user_config import add_services

    services = add_services(layout_of(args), Path(args.positional[0]), has_token=_has_token(args))
    supervisor = supervisor_of(args)
    try:
        _mesh(supervisor).add(services)
    finally:
        forget_children()
    settle(supervisor)


@commands.add(
    "cluster wait",
    Flag("timeout", f"how long to wait (default {READY_TIMEOUT_S:g}s)", "TIME", duration),
    *DIR_AND_TOKEN_FLAGS,
    details="It leaves out what is stopped, paused or cut off from a majority of the servers.",
    example="-timeout 10s",
)
def wait(args: Args) -> None:
    """Wait until the sidecars apply the current intentions, faults and healthy instances."""
    settle(supervisor_of(args), args.seconds("timeout", READY_TIMEOUT_S))


commands |= faults.commands
commands |= logs.commands
commands |= down.commands
