"""``lictor connect redirect-traffic``: sends a host's or an app's traffic through its sidecar."""

from pathlib import Path
from typing import Any

from cli.api.client import API_FLAGS
from cli.commands.connect.redirect_ports import WAIT_S, RegisteredPorts
from cli.commands.connect.startup import retrying_api
from cli.errors import CliError, UsageError
from cli.terminal.flags import Args, Commands, Flag, port
from cli.terminal.output import echo, note
from node.host.paths import exists, is_dir
from proxy.net.proc import read_proc
from proxy.redirect import installed, values
from proxy.redirect.registration import SidecarPorts
from proxy.redirect.rules import Dns, Inbound, Range, Redirection, render, table_name
from raftstate.model.proxy.transparent import DEFAULT_OUTBOUND_PORT
from raftstate.model.rows.catalog import SIDECAR_SUFFIX

CGROUP_ROOT = Path("/sys/fs/cgroup")
OWN_CGROUP = Path("/proc/self/cgroup")
_WHERE = "lictor connect redirect-traffic"

commands = Commands()


@commands.add(
    "connect redirect-traffic",
    Flag("proxy-id", "ID of the registered sidecar, or of its instance, from which the ports are read", "ID"),
    Flag("node-name", "with -proxy-id: read the registration from this node in the catalog", "NAME"),
    Flag("proxy-uid", "user that runs the sidecar, whose traffic is not redirected", "USER", values.uid),
    Flag("proxy-inbound-port", "without -proxy-id: the sidecar's mesh port", "PORT", port),
    Flag("proxy-outbound-port", "without -proxy-id: its transparent listener's port (default 15001)", "PORT", port),
    Flag("app-uid", "redirect only this user's traffic, so that a host can run several services", "USER", values.uid),
    Flag("app-cgroup", "redirect only this cgroup's traffic, such as system.slice/web.service", "PATH"),
    Flag(
        "app-port",
        "with -app-uid or -app-cgroup: an inbound port to redirect, besides the registered one",
        "PORT",
        values.port_range,
        many=True,
    ),
    Flag("exclude-inbound-port", "inbound port or range to leave alone", "PORT", values.port_range, many=True),
    Flag("exclude-outbound-port", "outbound port or range to leave alone", "PORT", values.port_range, many=True),
    Flag("exclude-outbound-cidr", "destination addresses to leave alone", "CIDR", values.network, many=True),
    Flag("exclude-uid", "user whose outbound traffic is left alone", "USER", values.uid_range, many=True),
    Flag("consul-dns-ip", "send DNS queries to this address", "IP", values.address),
    Flag("consul-dns-port", "send DNS queries for -consul-dns-ip (default 127.0.0.1) to this port", "PORT", port),
    Flag("netns", "apply the rules in this network namespace, such as /run/netns/web", "PATH"),
    Flag("remove", "delete the sidecar's rules; needs no agent", switch=True),
    Flag("dry-run", "print the nftables script instead of applying it", switch=True),
    *API_FLAGS,
    example="-proxy-id web-1 -app-uid 1001",
)
def redirect_traffic(args: Args) -> None:
    """Redirect inbound and outbound TCP traffic to a sidecar, with nftables.

    Requires root or CAP_NET_ADMIN. Running it again replaces the sidecar's rules atomically. The rules outlive the
    sidecar, so calls fail while it is down.

    Without -app-uid or -app-cgroup, the rules cover every process and every inbound port, as in Consul. On a host,
    exclude SSH and the agent: -exclude-inbound-port 22 -exclude-inbound-port 8300-8302 -exclude-uid AGENT_USER
    """
    table = _table(args)
    netns = args.text("netns")
    if args.boolean("remove"):
        if args.boolean("dry-run"):
            raise UsageError(f"{_WHERE}: -dry-run cannot be combined with -remove")
        _remove(table, netns)
        return
    _check_selection(args)
    if proxy_id := args.text("proxy-id"):
        api = retrying_api(args, WAIT_S)
        registered = RegisteredPorts(api, proxy_id, args.text("node-name"))
        ports = registered.fetch()
        _check_ports(proxy_id, ports)
    else:
        outbound = args.number("proxy-outbound-port") or DEFAULT_OUTBOUND_PORT
        registered = None
        ports = SidecarPorts(args.number("proxy-inbound-port"), outbound)
    rules = _rules(args, table, ports)
    try:
        script = render(rules)
    except ValueError as error:
        raise UsageError(f"{_WHERE}: {error}") from None
    if args.boolean("dry-run"):
        for line in script.splitlines():
            echo(line)
        return
    _require_own_unit(rules.app_cgroup)
    for warning in installed.install(rules, netns):
        note(f"Warning: {warning}")
    if registered is not None:
        registered.save(ports)
    echo(f"Successfully applied traffic redirection rules (nftables table inet {table})")


def _table(args: Args) -> str:
    """Return the table's name, which must follow from the flags alone: -remove does not contact the agent."""
    proxy_id = args.text("proxy-id")
    inbound = args.number("proxy-inbound-port")
    if not proxy_id and not inbound:
        raise UsageError(f"{_WHERE}: either -proxy-id or -proxy-inbound-port is required")
    if proxy_id and (inbound or args.number("proxy-outbound-port") not in (0, DEFAULT_OUTBOUND_PORT)):
        raise UsageError(
            f"{_WHERE}: -proxy-inbound-port and -proxy-outbound-port cannot be combined with -proxy-id, which reads "
            "the ports from the registration"
        )
    if args.text("node-name") and not proxy_id:
        raise UsageError(f"{_WHERE}: -node-name requires -proxy-id")
    return table_name(proxy_id.removesuffix(SIDECAR_SUFFIX) or f"port_{inbound}")


def _remove(table: str, netns: str) -> None:
    if installed.uninstall(table, netns):
        echo(f"Removed the traffic redirection rules (nftables table inet {table})")
        return
    others = ", ".join(installed.table_names(netns))
    echo(f"Nothing to remove: there is no table {table}" + (f". Other sidecars' tables: {others}" if others else ""))


def _app_uid(args: Args) -> int | None:
    return args.number("app-uid") if args.given("app-uid") else None


def _is_one_app(args: Args) -> bool:
    return args.given("app-uid") or args.given("app-cgroup")


def _exempt_uids(args: Args) -> tuple[Range, ...]:
    return _all(args, "exclude-uid") + (_ranges(args.number("proxy-uid")) if args.given("proxy-uid") else ())


def _check_selection(args: Args) -> None:
    app_uid = _app_uid(args)
    is_one_app = _is_one_app(args)
    if not args.given("proxy-uid") and not is_one_app:
        raise UsageError(f"{_WHERE}: -proxy-uid is required, unless -app-uid or -app-cgroup selects the app")
    if app_uid is not None and args.given("app-cgroup"):
        raise UsageError(f"{_WHERE}: -app-uid and -app-cgroup are mutually exclusive; use only one")
    if app_uid is not None and any(first <= app_uid <= last for first, last in _exempt_uids(args)):
        raise UsageError(
            f"{_WHERE}: user {app_uid} is both the app and excluded, so nothing would be redirected: run the app and "
            "its sidecar as different users"
        )
    if args.given("app-port") and not is_one_app:
        raise UsageError(f"{_WHERE}: -app-port requires -app-uid or -app-cgroup; otherwise all ports are redirected")


def _rules(args: Args, table: str, ports: SidecarPorts) -> Redirection:
    is_one_app = _is_one_app(args)
    app_ports = (*_ranges(*ports.app), *_all(args, "app-port")) if is_one_app else ()
    inbound = Inbound(ports.inbound, app_ports, (*_ranges(*ports.plaintext), *_all(args, "exclude-inbound-port")))
    dns = values.consul_dns(args.text("consul-dns-ip"), args.number("consul-dns-port"))
    return Redirection(
        ports.outbound,
        table,
        app_uid=_app_uid(args),
        app_cgroup=_cgroup(args.text("app-cgroup")) if args.given("app-cgroup") else "",
        exclude_uids=_exempt_uids(args),
        exclude_outbound_ports=_all(args, "exclude-outbound-port"),
        exclude_outbound_networks=_all(args, "exclude-outbound-cidr"),
        dns=dns or (Dns(ports.dns) if ports.dns else None),
        inbound=inbound if app_ports or not is_one_app else None,
        spares_published_ports=not is_one_app,
    )


def _check_ports(proxy_id: str, ports: SidecarPorts) -> None:
    if not ports.inbound:
        raise CliError(f"the sidecar {proxy_id} is registered without a port: set its Port")
    if not ports.is_transparent:
        note(
            f"Warning: the sidecar {proxy_id} is not in transparent mode, so redirected calls will be refused. Set "
            'Mode = "transparent" in its registration, its service-defaults or proxy-defaults'
        )


def _cgroup(text: str) -> str:
    """Return a cgroup's path below the root of the hierarchy."""
    if not exists(CGROUP_ROOT / "cgroup.controllers"):
        raise CliError(f"-app-cgroup needs cgroup v2 mounted at {CGROUP_ROOT}: use -app-uid instead")
    path = (CGROUP_ROOT / text.removeprefix(f"{CGROUP_ROOT}/").lstrip("/")).resolve()
    if CGROUP_ROOT not in path.parents or not is_dir(path):
        raise CliError(
            f"-app-cgroup: there is no cgroup {text!r} below {CGROUP_ROOT}. A systemd service's cgroup exists only "
            "while it runs, so run this command in its ExecStartPre"
        )
    return str(path.relative_to(CGROUP_ROOT))


def _require_own_unit(cgroup: str) -> None:
    """Reject the cgroup of a systemd service or scope, unless this command runs in that unit.

    The kernel matches a cgroup by its ID, which changes whenever the unit restarts. Only the unit itself is sure to
    load the rules again before its app runs.
    """
    path = Path(cgroup)
    unit = next((item for item in (path, *path.parents) if item.suffix in (".service", ".scope")), None)
    if unit is None:
        return
    own = (line.removeprefix("0::/") for line in read_proc(OWN_CGROUP).splitlines() if line.startswith("0::/"))
    if not any(Path(item).is_relative_to(unit) for item in own):
        raise CliError(
            f"-app-cgroup: the rules would stop matching when systemd restarts {unit.name}, and its calls would then "
            "bypass the sidecar. Run this command from that unit, as in ExecStartPre=+/usr/bin/lictor connect "
            "redirect-traffic …. Or select the app by a slice of its own, or with -app-uid"
        )


def _all(args: Args, name: str) -> tuple[Any, ...]:
    return tuple(args.value(name)) if args.given(name) else ()


def _ranges(*numbers: int) -> tuple[Range, ...]:
    return tuple((number, number) for number in numbers)
