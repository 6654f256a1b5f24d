"""Installs and removes a sidecar's table, next to those of other sidecars in the same network namespace."""

import os
import re
from contextlib import suppress
from dataclasses import dataclass, replace

from proxy.redirect import nft
from proxy.redirect.nft import RedirectError
from proxy.redirect.rules import TABLE_PREFIX, VIRTUAL_NETWORKS, Redirection, removal, render

ROUTE_PROTOCOL = "176"
"""The routing protocol number that marks our route. iproute2 assigns it to no routing daemon."""
_ROUTE = (str(VIRTUAL_NETWORKS[0]), "dev", "lo", "proto", ROUTE_PROTOCOL)
# Linux turns an IPv6 route through lo into an unreachable one, unless it is local.
_ROUTE_V6 = ("local", str(VIRTUAL_NETWORKS[1]), "dev", "lo", "proto", ROUTE_PROTOCOL, "table", "main")


@dataclass(frozen=True)
class Table:
    """What an installed table redirects."""

    name: str
    app_match: str
    outbound_port: int


def table_names(netns: str = "") -> list[str]:
    """Return the names of all sidecars' tables. Raises RedirectError, as do the other functions."""
    return re.findall(rf"^table inet ({TABLE_PREFIX}\S+)$", nft.run("nft", "list tables inet", netns=netns), re.M)


def read_table(name: str, netns: str = "") -> Table | None:
    """Return an installed table; None if it redirects nothing."""
    text = nft.run("nft", f"list table inet {name}", netns=netns)
    match = re.search(r"^\s*(.*?) ?jump outbound$", text, re.M)
    port = re.search(r"chain outbound \{.*?meta l4proto tcp redirect to :(\d+)", text, re.S)
    return Table(name, match[1], int(port[1])) if match and port else None


def may_redirect(netns: str) -> bool:
    """Return whether any tool's rules may redirect traffic. Those of legacy iptables are not visible to nft."""
    if "redirect" in nft.run("nft", "list ruleset", netns=netns).lower():
        return True
    legacy_tables = "/proc/net/ip_tables_names"
    return os.path.exists(legacy_tables) and "nat" in nft.run("cat", legacy_tables, netns=netns).split()


def install(rules: Redirection, netns: str = "") -> list[str]:
    """Create or replace a table, unless it would compete with another sidecar's. Return warnings."""
    for name in table_names(netns):
        if name == rules.table:
            continue
        other = read_table(name, netns)
        if other and (problem := conflict(rules, other)):
            raise RedirectError(f"{problem}. To delete that table, use -remove with its sidecar's -proxy-id")
    if (uid := _sidecar_uid(rules.outbound_port, netns)) is not None and (problem := loop(rules, uid)):
        raise RedirectError(problem)
    warnings = _load_supported(rules, netns)
    try:
        nft.run("ip", "route", "get", str(VIRTUAL_NETWORKS[0][1]), netns=netns)
    except RedirectError:  # without a route, connect() fails before any rule sees the packet
        nft.run("ip", "route", "replace", *_ROUTE, "src", "127.0.0.1", netns=netns)
    try:
        nft.run("ip", "route", "get", str(VIRTUAL_NETWORKS[1][1]), netns=netns)
    except RedirectError:
        with suppress(RedirectError):  # IPv6 may be disabled
            nft.run("ip", "-6", "route", "replace", *_ROUTE_V6, netns=netns)
    return warnings


def _load_supported(rules: Redirection, netns: str) -> list[str]:
    """Load the rules, without the optional ones that the kernel rejects. Return a warning for each of those."""
    unheld = replace(rules, holds_handshakes=False)
    basic = replace(unheld, has_dns_zone=False)
    for loaded in dict.fromkeys((rules, unheld, replace(rules, has_dns_zone=False), basic)):
        try:
            nft.load(render(loaded), netns)
            break
        except RedirectError:
            if loaded == basic:
                raise
    warnings = []
    if loaded.holds_handshakes != rules.holds_handshakes:
        warnings.append("the kernel lacks nft_log, so connect() succeeds even if the destination is down")
    if loaded.has_dns_zone != rules.has_dns_zone:
        warnings.append("the kernel lacks conntrack zones, so some DNS lookups may bypass the sidecar and fail")
    return warnings


def _sidecar_uid(outbound_port: int, netns: str) -> int | None:
    """Return the user that listens on the outbound port; None if the sidecar is not running yet."""
    line = nft.run("ss", "-Hltne4", "src", f"127.0.0.1:{outbound_port}", netns=netns)
    if f"127.0.0.1:{outbound_port} " not in line:
        return None
    return int(match[1]) if (match := re.search(r" uid:(\d+)", line)) else 0  # ss omits the ID of root


def loop(rules: Redirection, sidecar_uid: int) -> str:
    """Return why the rules would redirect the sidecar's own connections; empty if its user ID does not show that."""
    is_exempt = any(first <= sidecar_uid <= last for first, last in rules.exclude_uids)
    if is_exempt or rules.app_cgroup or rules.app_uid not in (None, sidecar_uid):
        return ""
    remedy = f"use -proxy-uid {sidecar_uid}" if rules.app_uid is None else "run the app as another user"
    return (
        f"the sidecar on port {rules.outbound_port} runs as user {sidecar_uid}, so these rules would redirect "
        f"its own connections back to it: {remedy}"
    )


def conflict(rules: Redirection, other: Table) -> str:
    """Return why two tables cannot coexist; empty if they can. An app would otherwise get another's identity."""
    if not other.app_match or not rules.app_match:
        return (
            f"the table {other.name} already redirects traffic here, and rules for every process cannot be combined "
            "with other rules: give each sidecar -app-uid or -app-cgroup"
        )
    if other.app_match == rules.app_match:
        return f"the table {other.name} already redirects this app ({other.app_match}): run each app as its own user"
    if other.outbound_port == rules.outbound_port:
        return (
            f"the table {other.name} already redirects to port {other.outbound_port}: give each sidecar its own "
            "TransparentProxy.OutboundListenerPort"
        )
    return ""


def uninstall(table: str, netns: str = "") -> bool:
    """Delete a table, and the routes with the last one. Return whether the table existed."""
    names = table_names(netns)
    if table in names:
        nft.load(removal(table), netns)
    if set(names) <= {table} and nft.run("ip", "route", "show", "table", "all", *_ROUTE, netns=netns).strip():
        nft.run("ip", "route", "delete", *_ROUTE, netns=netns)
    if set(names) <= {table}:
        with suppress(RedirectError):  # there is none if the host had a route of its own
            nft.run("ip", "-6", "route", "delete", *_ROUTE_V6, netns=netns)
    return table in names
