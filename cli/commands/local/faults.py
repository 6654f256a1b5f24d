"""The ``lictor cluster`` commands that inject faults, and undo them."""

from collections.abc import Callable
from functools import partial

from cli.api.local_nodes import cluster_dir_flag
from cli.commands.local.hosts import HOST_FLAG, hosts_of, print_notes, unaffected, with_host_processes
from cli.commands.local.leaders import Elections, with_current_roles, with_former_roles
from cli.commands.local.selection import (
    DIR_AND_TOKEN_FLAGS,
    TOKEN_FLAGS,
    federation_of,
    layout_of,
    supervisor_of,
    supervisors_of,
    targets_of,
)
from cli.errors import UsageError
from cli.local.cluster.call_faults import CallFault, CallFaults, isolation
from cli.local.cluster.datacenters import full_name
from cli.local.cluster.hosts import Host, require_enforceable, wait_for_proxies
from cli.local.cluster.nodes import STOP_TIMEOUT_S
from cli.local.cluster.processes import DEAD, PAUSED, RUNNING
from cli.local.cluster.settling import settle_nodes
from cli.local.cluster.slowness import DELAY_S_MAX, DISK_S_MAX, FULL_SPEED, bandwidth, expand_servers
from cli.local.cluster.supervisor import Supervisor
from cli.terminal.flags import Args, Commands, Flag, duration, whole_number
from cli.terminal.output import echo, note
from raftstate.model.proxy.request_tests import BLACKHOLE, RESET

commands = Commands()


Action = Callable[[Supervisor, str], bool | None]
_FAULT_FLAGS = (HOST_FLAG, *DIR_AND_TOKEN_FLAGS)
_NAMES = "A NAME is a node, an instance, a service, leader or follower. With -host, an instance stands for its node."


def _for_each_process(args: Args, action: Action, past_tense: str, elections: Elections | None = None) -> None:
    """Call ``action`` for each process named in the arguments, and report it unless that returns False."""
    targets = sorted(targets_of(args), key=lambda target: bool(elections and elections.is_leader(target[1])))
    for (supervisor, name), label in targets:
        if label != name and supervisor.config.datacenter in args.positional and supervisor.state(name) == DEAD:
            continue  # skip dead nodes when the argument is a whole datacenter
        if action(supervisor, name) is not False:
            if elections:
                elections.record_fault(label)
            echo(f"{past_tense} {label}")


def _fail_host(verb: str, supervisor: Supervisor, node: str) -> None:
    if names := Host(supervisor, node).fail(verb):
        note(f"With {node}: {', '.join(names)}")


def _inject(args: Args, verb: str, action: Action, past_tense: str) -> None:
    """Kill, stop or pause the named processes, or their hosts."""
    resolved = with_current_roles(args)
    elections = Elections(args, resolved)
    notes = unaffected(resolved, verb)
    if args.boolean("host"):
        resolved = resolved if federation_of(args) else resolved.with_positional(*hosts_of(resolved))
        action = partial(_fail_host, verb)
    _for_each_process(resolved, action, past_tense, elections)
    print_notes(notes)
    if verb != "stop":  # a leader hands over before it stops
        elections.report()


@commands.add("cluster kill", *_FAULT_FLAGS, arguments="NAME…", details=_NAMES, example="leader")
def kill(args: Args) -> None:
    """Kill nodes, services or gateways (SIGKILL).

    On a terminal, killing the leader also waits for its successor.
    """
    _inject(args, "kill", Supervisor.kill, "Killed")


@commands.add("cluster stop", *_FAULT_FLAGS, arguments="NAME…", details=_NAMES, example="api-1")
def stop(args: Args) -> None:
    """Stop nodes, services or gateways gracefully (SIGTERM)."""
    _inject(args, "stop", _stop, "Stopped")


def stop_processes(args: Args) -> None:
    """Stop exactly the named processes, for a restart."""
    _for_each_process(args, _stop, "Stopped")


def _stop(supervisor: Supervisor, name: str) -> None:
    supervisor.require_own_process(name)
    if supervisor.state(name) == DEAD:
        note(f"Note: {name} was not running")
    if supervisor.stop([name]):
        note(f"Warning: {name} did not exit within {STOP_TIMEOUT_S:g} s, and was killed. See its stop_signal")


@commands.add("cluster pause", *_FAULT_FLAGS, arguments="NAME…", details=_NAMES, example="leader")
def pause(args: Args) -> None:
    """Pause nodes, services or gateways (SIGSTOP)."""
    _inject(args, "pause", Supervisor.pause, "Paused")


@commands.add("cluster resume", *_FAULT_FLAGS, arguments="[NAME…]", example="leader")
def resume(args: Args) -> None:
    """Resume paused nodes, services or gateways (SIGCONT); without a name, all of them.

    After pause -host, resuming the node also resumes what runs on it.
    """
    if args.positional:
        _for_each_process(with_host_processes(with_former_roles(args, PAUSED), PAUSED), _resume, "Resumed")
        return
    federation = federation_of(args)
    supervisors = supervisors_of(args)
    paused = [(supervisor, name) for supervisor in supervisors for name in _processes_in(PAUSED, supervisor)]
    for supervisor, name in paused:
        supervisor.resume(name)
        echo(f"Resumed {full_name((supervisor, name)) if federation else name}")
    if not paused:
        echo("Nothing is paused.")


def _resume(supervisor: Supervisor, name: str) -> bool:
    was_running = supervisor.state(name) == RUNNING
    if was_running:
        note(f"Note: {name} was not paused")
    supervisor.resume(name)
    return not was_running


def _processes_in(state: str, supervisor: Supervisor) -> list[str]:
    workloads = [workload.name for workload in supervisor.layout.workloads if workload.process_name == workload.name]
    return [name for name in (*supervisor.names, *workloads) if supervisor.state(name) == state]


@commands.add("cluster partition", *_FAULT_FLAGS, arguments="NAME…", details=_NAMES, example="leader")
def partition(args: Args) -> None:
    """Partition these nodes, service instances or datacenters from all others.

    Without -host, only the agents are cut off, and calls continue. With -host, no call crosses either.
    A partition of nodes replaces the previous one. To keep a node partitioned, name it again.
    """
    resolved = with_current_roles(args)
    elections = Elections(args, resolved)
    notes = unaffected(resolved, "partition")
    clusters = supervisors_of(args)
    concerns_proxies = args.boolean("host") or any(cluster.has_host_partition() for cluster in clusters)
    if args.boolean("host"):
        require_enforceable(clusters)
    labels = _partition_datacenters(resolved) if federation_of(args) else _partition_cluster(resolved)
    for label in resolved.positional:
        elections.record_fault(label)
    if concerns_proxies:
        wait_for_proxies(clusters)
    echo(f"Partitioned: {', '.join(labels)}")
    print_notes(notes)
    elections.report()


def _partition_datacenters(args: Args) -> list[str]:
    federation = federation_of(args)
    assert federation is not None
    targets = federation.find_all(args.positional)
    previous = [(owner, name) for owner in federation.supervisors.values() for name in owner.partitioned_nodes()]
    federation.partition(targets, hosts=args.boolean("host"))
    _note_reconnected([full_name(target) for target in previous if target not in targets])
    return federation.partitioned_nodes()


def _partition_cluster(args: Args) -> list[str]:
    supervisor = supervisor_of(args)
    names = list(hosts_of(args)) if args.boolean("host") else supervisor.find_all(args.positional)
    if instances := [name for name in names if name not in supervisor.names]:
        CallFaults(supervisor).inject(*(item for name in instances for item in isolation(name)))
    if nodes := [name for name in names if name in supervisor.names]:
        reconnected = [name for name in supervisor.partitioned_nodes() if name not in nodes]
        if supervisor.has_host_partition() and not args.boolean("host"):
            note("Note: this partition replaces one of whole hosts, so calls cross again")
        supervisor.partition(nodes, hosts=args.boolean("host"))
        _note_reconnected(reconnected)
    return names


def _note_reconnected(names: list[str]) -> None:
    if names:
        note(f"Note: this partition replaces the previous one. Reconnected: {', '.join(names)}")


_SLOWNESS_FIELDS = {"disk": "disk_s", "bandwidth": "bits_per_s", "delay": "delay_s"}


@commands.add(
    "cluster slow",
    Flag("disk", "add this much time to each sync of the Raft log, up to 1h", "TIME", duration),
    Flag("bandwidth", "limit each Raft link to this rate in each direction, such as 10mbit", "RATE", bandwidth),
    Flag("delay", "add this much latency to each Raft link in each direction, up to 10s", "TIME", duration),
    *DIR_AND_TOKEN_FLAGS,
    arguments="NAME…",
    details="The NAME servers, or server, stands for all of them.\n"
    "An omitted flag keeps its value, and 0 restores the full speed. So does lictor cluster heal.",
    example="-disk 400ms server-1 server-2",
)
def slow(args: Args) -> None:
    """Slow down the disks of these servers, or their links to the other servers."""
    changes = {field: args.value(flag) for flag, field in _SLOWNESS_FIELDS.items() if args.given(flag)}
    if not changes:
        raise UsageError("choose what to slow down: -disk, -bandwidth or -delay")
    for flag, limit_s in (("disk", DISK_S_MAX), ("delay", DELAY_S_MAX)):
        if args.seconds(flag, 0.0) > limit_s:
            raise UsageError(f"-{flag}: the limit is {limit_s:g}s")
    if not federation_of(args):
        args = args.with_positional(*expand_servers(args.positional, supervisor_of(args).servers))
    for (supervisor, name), label in targets_of(args):
        if label != name and supervisor.config.datacenter in args.positional and name not in supervisor.servers:
            continue  # the argument is a whole datacenter
        before = supervisor.slow_servers()
        slowness = before.get(name, FULL_SPEED)._replace(**changes)
        supervisor.slow_down({name: slowness})
        echo(f"{label}: {slowness}")
        if before and not supervisor.slow_servers():  # another slow server could keep the nodes from recovering
            settle_nodes(supervisor)


@commands.add(
    "cluster heal",
    Flag("nodes", "undo only the partition of nodes or hosts", switch=True),
    cluster_dir_flag,
    *TOKEN_FLAGS,
    example="-dir lictor-data",
)
def heal(args: Args) -> None:
    """Undo every partition, slow disk and slow link, and every fault between services."""
    federation = federation_of(args)
    supervisors = supervisors_of(args)
    for supervisor in supervisors:
        had_host_partition = supervisor.has_host_partition()
        supervisor.heal()
        if had_host_partition:
            wait_for_proxies([supervisor])
        if args.boolean("nodes"):
            continue
        if slow_servers := supervisor.slow_servers():
            supervisor.slow_down(dict.fromkeys(slow_servers, FULL_SPEED))
            echo(f"At full speed again: {', '.join(slow_servers)}")
        for cleared in CallFaults(supervisor).clear_all():
            echo(f"Cleared {cleared}")
    remaining = []
    for state, word, verb in ((DEAD, "down", "start"), (PAUSED, "paused", "resume")):
        targets = [(supervisor, name) for supervisor in supervisors for name in _processes_in(state, supervisor)]
        if names := [full_name(target) if federation else target[1] for target in targets]:
            command = f"lictor cluster {verb} {' '.join(names)}{layout_of(args).dir_argument}"
            remaining.append(f"Still {word}: {', '.join(names)}. Next: {command}")
    links = "; links return within a few seconds" if federation else ""
    echo(f"Healed: {'the running' if remaining else 'all'} nodes can reach each other{links}")
    for line in remaining:
        echo(line)


def _percent(text: str) -> float:
    if not 0 < float(text) <= 100:
        raise ValueError("a number above 0, up to 100")
    return float(text)


_EFFECT_FLAGS = (
    Flag("delay", "add this much latency", "TIME", duration),
    Flag("status", "HTTP only: respond with this error status", "CODE", whole_number),
    Flag("percent", "HTTP only: affect this percentage of the requests (default 100)", "N", _percent),
    Flag("path", "HTTP only: affect the requests with this path prefix", "PREFIX"),
    Flag(RESET, "reset open and new connections", switch=True),
    Flag(BLACKHOLE, "pass no data on open and new connections", switch=True),
    Flag("clear", "remove the fault", switch=True),
)


@commands.add(
    "cluster fault",
    *_EFFECT_FLAGS,
    *DIR_AND_TOKEN_FLAGS,
    arguments="SOURCE DESTINATION",
    details="SOURCE and DESTINATION are services, instances or '*'. A fault replaces the previous one of that pair.\n"
    "The command returns once the fault is in effect. lictor cluster heal removes all faults.",
    example="-delay 300ms web api",
)
def fault(args: Args) -> None:
    """Delay, fail, reset or black-hole the calls between two services."""
    source, destination = args.positional
    given = [flag.name for flag in _EFFECT_FLAGS if args.given(flag.name)]
    action = next((name for name in (RESET, BLACKHOLE, "clear") if args.boolean(name)), "")
    delay_s = args.seconds("delay", 0.0)
    if action and len(given) > 1:
        raise UsageError(f"-{action} cannot be used with -{next(name for name in given if name != action)}")
    if not (action or delay_s or args.number("status")):
        raise UsageError("choose a fault: -delay above 0, -status, -reset or -blackhole. To remove one, use -clear")
    faults = CallFaults(supervisor_of(args))
    if action == "clear":
        faults.clear(source, destination)
        echo(f"Cleared {source} -> {destination}")
        return
    percent = args.value("percent") if args.given("percent") else 100.0
    injected = CallFault(source, destination, delay_s, action, args.number("status"), percent, args.text("path"))
    faults.inject(injected)
    echo(f"In effect: {injected}")
