"""The flag ``-host`` of the ``lictor cluster`` commands, and what they say about the rest of a host."""

from collections.abc import Collection

from cli.commands.local.selection import directory_of, targets_of
from cli.local.cluster.hosts import Host
from cli.local.cluster.processes import RUNNING
from cli.terminal.flags import Args, Flag
from cli.terminal.output import note

HOST_FLAG = Flag("host", "also the sidecars, gateways and apps on each node", switch=True)


def hosts_of(args: Args) -> dict[str, Host]:
    """Return the hosts of the named nodes and instances, by display name."""
    hosts = {}
    for (supervisor, name), label in targets_of(args):
        host = Host(supervisor, name)
        hosts[label if host.node == name else host.node] = host
    return hosts


def with_host_processes(args: Args, state: str) -> Args:
    """Add the workloads in this state that have failed with the named nodes; with ``-host``, all of theirs."""
    if directory_of(args).datacenters:
        return args  # they have no workloads
    names = [label for _, label in targets_of(args)]
    hosts = hosts_of(args)
    if args.boolean("host"):
        names = list(hosts)
    for node, host in hosts.items():
        failed = host.failed_workloads() if node in names else []
        names += (name for name in host.processes(state) if args.boolean("host") or name in failed)
    return args.with_positional(*dict.fromkeys(names))


def unaffected(args: Args, verb: str) -> list[str]:
    """Return notes on what a fault of the named nodes leaves running. Call it first, because it asks their agents."""
    named = {name for (_, name), _ in targets_of(args)}
    notes = []
    for label, host in hosts_of(args).items():
        if args.boolean("host"):
            notes += _left_alone(label, host, verb)
        elif host.node in named:
            notes += _only_agent(
                label, host, named, f"lictor cluster {verb} -host {label}{directory_of(args).dir_argument}"
            )
    return notes


def _left_alone(label: str, host: Host, verb: str) -> list[str]:
    names = host.user_processes() if verb != "partition" else []
    return [f"Note: you have started these on {label}, so they still run: {', '.join(names)}"] if names else []


def _only_agent(label: str, host: Host, named: Collection[str], command: str) -> list[str]:
    declared = [name for name in host.processes(RUNNING) if name not in named]
    names = [*declared, *host.user_processes()]
    if not names:
        return []
    advice = f". For the whole host: {command}" if declared or " partition " in command else ""
    return [f"Note: this hits only the agent of {label}. Still running, with their calls: {', '.join(names)}{advice}"]


def print_notes(notes: Collection[str]) -> None:
    """Print the result of `unaffected`."""
    for text in notes:
        note(text)
