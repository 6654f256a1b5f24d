"""The command, which verifies its change and reverts it on failure."""

import os
from collections.abc import Callable, Iterable

from cli.api.changes import JSON_FLAG, reporting
from cli.api.client import API_FLAGS, Api
from cli.commands.setup.dns import resolvers
from cli.commands.setup.dns.configuration import Files, Forwarding, Resolver
from cli.errors import CliError, UsageError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import echo, note
from node.api.dns.recursion import DNS_PORT
from node.host.dns_forwarding import RESOLVED_FILE, probe_name
from node.host.paths import exists
from node.waiting import wait_until
from raftstate.model.values.address import split_host_port

CHECK_NAME = "example.com"
VERIFY_S = 10.0
POLL_S = 0.2

commands = Commands()


@commands.add(
    "setup dns",
    Flag("dry-run", "print the changes without making them", switch=True),
    Flag("remove", "undo the changes; needs no agent", switch=True),
    Flag("upgrade", "only replace what an older release wrote, as the packages do; needs no agent", switch=True),
    Flag("check-name", f"an ordinary name that must keep resolving (default {CHECK_NAME}, if it resolves)", "NAME"),
    JSON_FLAG,
    *API_FLAGS,
    example="-dry-run",
)
def dns(args: Args) -> None:
    """Make .consul names resolve for every program on this host, through systemd-resolved or dnsmasq.

    It forwards the agent's domains to its DNS port, and restarts the resolver. If mesh names then do not resolve, or
    ordinary names no longer do, it reverts the change. Repeat it after changing the agent's domain or DNS port.
    """
    if args.boolean("remove") and args.boolean("upgrade"):
        raise UsageError("lictor setup dns: give either -remove or -upgrade")
    if os.geteuid() != 0 and not args.boolean("dry-run"):
        raise CliError("only root can configure the host's resolver: run this with sudo")
    if args.boolean("dry-run"):
        args.reject([JSON_FLAG], "cannot be used with -dry-run")
        _run(args)
        return
    with reporting(args) as report:
        report.is_changed = _run(args)


def _run(args: Args) -> bool:
    """Return whether the resolver was changed."""
    if args.boolean("remove"):
        return _remove(args)
    if args.boolean("upgrade"):
        return _upgrade(args)
    return _set_up(args)


def _remove(args: Args) -> bool:
    current = resolvers.current_files()
    if not current:
        echo("There is nothing to remove")
    elif args.boolean("dry-run"):
        _print_changes(current, {})
    else:
        resolvers.apply({})
        echo(f"Deleted {', '.join(map(str, current))}")
        return True
    return False


def _upgrade(args: Args) -> bool:
    current = resolvers.current_files()
    if RESOLVED_FILE not in current:
        echo("There is nothing to upgrade")
        return False
    resolver = resolvers.active_resolver()
    forwarding = Forwarding.of_global_server(current[RESOLVED_FILE])
    wanted = resolvers.files_for(resolver, forwarding)
    _reject_foreign_files(current, wanted)
    if args.boolean("dry-run"):
        _print_changes(current, wanted)
        return False
    working_zones = list(filter(_reaches_agent, forwarding.domains))  # none while the agent is stopped
    _replace(resolver, wanted, working_zones, _ordinary_name(args))
    return True


def _set_up(args: Args) -> bool:
    resolver = resolvers.active_resolver()
    settings = Api.of(args).agent.info().fetch()["DebugConfig"]
    forwarding = Forwarding.of(settings)
    _reject_loops(resolver, settings["DNSRecursors"])
    current = resolvers.current_files()
    wanted = resolvers.files_for(resolver, forwarding)
    _reject_foreign_files(current, wanted)
    if args.boolean("dry-run"):
        _print_changes(current, wanted)
        return False
    zones = [f"{settings['Datacenter']}.{domain}" for domain in forwarding.domains]
    ordinary_name = _ordinary_name(args)
    is_changed = wanted != current or not all(map(_reaches_agent, zones))
    if is_changed:
        _replace(resolver, wanted, zones, ordinary_name)
    domains = ", ".join(f".{domain}" for domain in forwarding.domains)
    echo(f"{resolver.value} forwards {domains} to the agent at {forwarding.server}")
    if not resolvers.look_up(servers := f"consul.service.{forwarding.domains[0]}"):
        note(f"Warning: the agent does not resolve {servers}. With ACLs, run: lictor acl set-agent-token dns TOKEN")
    return is_changed


def _replace(resolver: Resolver, wanted: Files, zones: list[str], ordinary_name: str) -> None:
    previous = resolvers.current_files()
    try:
        resolvers.apply(wanted)
        _verify(resolver, zones, ordinary_name)
    except BaseException:
        note("Reverting the resolver's configuration")
        resolvers.apply(previous)
        raise
    echo(f"Wrote {', '.join(map(str, wanted))}")


def _reject_foreign_files(current: Files, wanted: Files) -> None:
    for path in wanted.keys() - current.keys():
        if exists(path):
            raise CliError(f"{path} exists, and this command did not write it: move it away")


def _reject_loops(resolver: Resolver, recursors: Iterable[str]) -> None:
    for recursor in recursors:
        address, port = split_host_port(recursor, DNS_PORT)
        if port == DNS_PORT and resolvers.may_listen_on(resolver, address):
            raise CliError(
                f"the agent's recursor {recursor} is this host's {resolver.value}, so queries could loop: "
                "list the upstream DNS servers in recursors instead, and reload the agent"
            )


def _print_changes(current: Files, wanted: Files) -> None:
    if current == wanted:
        echo("The resolver is already configured")
        return
    for path in sorted(current.keys() - wanted.keys()):
        echo(f"Would delete {path}")
    for path, text in wanted.items():
        echo(f"Would write {path}:")
        for line in text.splitlines():
            echo(f"  {line}")
    echo("Would restart the resolver")


def _ordinary_name(args: Args) -> str:
    """Return a name that resolves before the change; empty if none is known."""
    name = args.text("check-name", CHECK_NAME)
    if resolvers.look_up(name):
        return name
    if args.given("check-name"):
        raise CliError(f"{name} does not resolve even now: choose another -check-name")
    note(f"Note: {name} does not resolve here, so ordinary names are not checked. Choose one with -check-name")
    return ""


def _verify(resolver: Resolver, zones: list[str], ordinary_name: str) -> None:
    if not _becomes_true(lambda: all(map(_reaches_agent, zones))):
        raise CliError(
            f"mesh names do not resolve through {resolver.value}: check the hosts line of /etc/nsswitch.conf, "
            f"and journalctl -u {resolver.value}"
        )
    if ordinary_name and not _becomes_true(lambda: bool(resolvers.look_up(ordinary_name))):
        raise CliError(f"{ordinary_name} stopped resolving: see journalctl -u {resolver.value}")


def _reaches_agent(zone: str) -> bool:
    name, address = probe_name(zone)
    return address in resolvers.look_up(name)


def _becomes_true(condition: Callable[[], bool]) -> bool:
    return wait_until(condition, VERIFY_S, POLL_S, what="the resolver")
