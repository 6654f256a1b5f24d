"""Renders the nftables rules that redirect an app's traffic to its sidecar. Pure: `proxy.redirect.nft` loads them.

Each sidecar has its own table in the ``inet`` family, which covers IPv4 and IPv6. No other table is touched.
"""

import hashlib
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network

from proxy.redirect import holding
from raftstate.model.proxy.redirection import (
    LOOP_PROBE,
    PORT_PROBES,
    RELAY_PRIORITY,
    RULES_PROBES,
    port_probe,
    rules_probe,
)
from raftstate.model.proxy.transparent import PLACEHOLDER_V4, VIRTUAL_V4, VIRTUAL_V6

TABLE_PREFIX = "lictor_"
VIRTUAL_NETWORKS = (VIRTUAL_V4, VIRTUAL_V6)
# Connection tracking also picks up connections that predate the rules. Translating those would break them.
_NOT_A_NEW_CONNECTION = "tcp flags & (syn | ack) != syn"
# The first NAT chain that translates a connection wins, and the order of chains with equal priority depends on when
# they were loaded. Container engines use -100, and firewalld uses -90.
_BEFORE_OTHERS = -101
_AFTER_OTHERS = 0
_TO_REDIRECT = '"7600:10"'
"""The priority that tags a connection's first packet between chains. Other tools use the packet's mark."""
_ISOLATION = {
    "isolate_output": [
        "type filter hook output priority 1",
        'oifname "lo" return',
        "ip daddr 127.0.0.0/8 return",  # a redirected packet still shows its original interface here
        "ip6 daddr ::1 return",
        "ct state invalid drop",
        "meta l4proto tcp reject with tcp reset",
        "reject",
    ],
    "isolate_input": ["type filter hook input priority 0", 'iifname != "lo" drop'],
}

Network = IPv4Network | IPv6Network
Range = tuple[int, int]
"""The first and last of a range of ports or user IDs."""


@dataclass(frozen=True)
class Dns:
    """Where queries to port 53 go, over UDP and TCP.

    Without ``address``, every query goes to ``port`` on loopback. With ``address`` and port 53, every query goes to
    that address. With ``address`` and another port, only queries for that address are moved to the port. The last two
    are Consul's ``-consul-dns-ip`` and ``-consul-dns-port``.
    """

    port: int = 53
    address: IPv4Address | IPv6Address | None = None
    only_servers: tuple[IPv4Address | IPv6Address, ...] = ()
    """Without ``address``: if any are given, queries to other servers are ordinary traffic."""


@dataclass(frozen=True)
class Inbound:
    """Redirects TCP connections that arrive from the network to the sidecar's mesh ``port``."""

    port: int
    only_ports: tuple[Range, ...] = ()  # empty for all ports
    exclude_ports: tuple[Range, ...] = ()


@dataclass(frozen=True)
class Redirection:
    """One sidecar's rules. Outbound TCP goes to ``outbound_port`` on loopback, unless it is addressed to loopback.

    The rules apply to ``app_uid``, else to ``app_cgroup`` (a path below the cgroup v2 root), else to every process in
    the network namespace. ``isolated`` also blocks all traffic through interfaces other than loopback.

    With ``spares_published_ports``, other tables translate connections to the host's own addresses first.
    """

    outbound_port: int
    table: str = TABLE_PREFIX + "sidecar"
    app_uid: int | None = None
    app_cgroup: str = ""
    exclude_uids: tuple[Range, ...] = ()
    exclude_outbound_ports: tuple[Range, ...] = ()
    exclude_outbound_networks: tuple[Network, ...] = ()
    dns: Dns | None = None
    inbound: Inbound | None = None
    isolated: bool = False
    spares_published_ports: bool = False
    spares_own_addresses: bool = False
    """Whether all local addresses belong to the app, so that it reaches them like loopback."""
    holds_handshakes: bool = False
    """See `proxy.redirect.holding`. It needs the kernel module ``nft_log``."""
    has_dns_zone: bool = True
    """Whether the app's DNS queries are tracked apart from others. It needs ``CONFIG_NF_CONNTRACK_ZONES``."""

    @property
    def app_match(self) -> str:
        """The nftables expression that selects the app's packets; empty if all are selected."""
        if self.app_uid is not None:
            return f"meta skuid {self.app_uid}"
        if not self.app_cgroup:
            return ""
        path = self.app_cgroup.strip("/")
        if not re.fullmatch(r"[\w@:.+=,\\/-]+", path, re.ASCII):
            raise ValueError(f"{self.app_cgroup!r} is not a cgroup path that nftables can match")
        return f'socket cgroupv2 level {path.count("/") + 1} "{path}"'


def table_name(sidecar: str) -> str:
    """Return the name of a sidecar's table. Different sidecar IDs give different names."""
    safe = re.sub(r"[^A-Za-z0-9_.-]", "_", sidecar)[:100]
    suffix = "" if safe == sidecar else "_" + hashlib.sha256(sidecar.encode(errors="replace")).hexdigest()[:12]
    return TABLE_PREFIX + safe + suffix


def removal(table: str) -> str:
    """Return a script that deletes a table, and succeeds if there is none."""
    return f"table inet {table}\ndelete table inet {table}\n"


def render(rules: Redirection) -> str:
    """Return a script that creates or replaces the table. nft applies a script as one transaction.

    Raises ValueError if the cgroup path cannot be expressed.
    """
    chains: dict[str, Iterable[str]] = {
        "outbound": _outbound(rules),
        "output": _output(rules),
        "unredirected": _unredirected(rules),
    }
    if rules.spares_published_ports:
        chains["output_unpublished"] = [
            f"type nat hook output priority {_AFTER_OTHERS}",
            f"fib daddr type local {rules.app_match} jump outbound",
        ]
    if rules.inbound and rules.spares_published_ports:
        chains |= _inbound_unless_published(rules.inbound)
    elif rules.inbound:
        chains["inbound"] = _inbound(rules.inbound, f"redirect to :{rules.inbound.port}")
    if rules.isolated:
        chains |= {**_ISOLATION, "untracked": _untracked(rules)}
    elif rules.dns and rules.has_dns_zone:
        chains["dns_zone"] = _dns_zone(rules)
    blocks: dict[str, Iterable[str]] = {}
    if rules.holds_handshakes:
        blocks.update(holding.blocks(rules.outbound_port))
    blocks.update({f"chain {name}": statements for name, statements in chains.items()})
    lines = [f"table inet {rules.table} {{"]
    for name, statements in blocks.items():
        lines += [f"  {name} {{", *(f"    {statement};" for statement in statements), "  }"]
    return removal(rules.table) + "\n".join([*lines, "}\n"])


def _output(rules: Redirection) -> Iterator[str]:
    yield f"type nat hook output priority {_BEFORE_OTHERS}"
    yield from _probe(rules, rules_probe(rules.inbound.port) if rules.inbound else str(RULES_PROBES))
    yield from _port_probes(rules)
    if rules.spares_published_ports:
        yield "tcp dport != 53 fib daddr type local return"
    # A positive match: a negated one would not exempt packets that have no socket.
    yield f"{rules.app_match} jump outbound".strip()


def _outbound(rules: Redirection) -> Iterator[str]:
    yield f"{_NOT_A_NEW_CONNECTION} return"
    if rules.holds_handshakes:
        yield holding.RELEASE  # before the exclusions: the packet no longer has the app's user
    dns = rules.dns
    queries = "meta l4proto { tcp, udp } th dport 53"
    if dns and dns.address and dns.port != 53:  # before the exclusions: nothing else listens on that port 53
        family = _family(dns.address)
        host = f"[{dns.address}]" if dns.address.version == 6 else dns.address
        yield f"{family} daddr {dns.address} {queries} dnat {family} to {host}:{dns.port}"
    yield from _returns("meta skuid", rules.exclude_uids)
    yield from _probe(rules, LOOP_PROBE)
    if dns and not dns.address:
        if not any(first <= 53 <= last for first, last in rules.exclude_outbound_ports):
            if not rules.isolated:
                yield f"meta priority 0:{RELAY_PRIORITY} udp dport 53 reject"
            for match in [f"{_family(server)} daddr {server} {queries}" for server in dns.only_servers] or [queries]:
                yield f"{match} redirect to :{dns.port}"
    elif dns and dns.address and dns.port == 53:
        yield f"{queries} dnat {_family(dns.address)} to {dns.address}"
    yield "ip daddr 127.0.0.0/8 return"
    yield "ip6 daddr ::1 return"
    if rules.spares_own_addresses:
        yield "fib daddr type local return"
    yield from _returns("tcp dport", rules.exclude_outbound_ports)
    for network in rules.exclude_outbound_networks:
        yield f"{_family(network)} daddr {network} return"
    if not rules.isolated:
        yield f"meta priority 0:{RELAY_PRIORITY} meta l4proto tcp reject with tcp reset"
    if rules.holds_handshakes:
        yield holding.HOLD
    yield f"meta l4proto tcp redirect to :{rules.outbound_port}"


def _dns_zone(rules: Redirection) -> Iterator[str]:
    """Give the app's UDP queries a conntrack zone of their own.

    A conntrack entry outlives its socket, and a later query from the same source port follows it without passing the
    rules. So the app's query would bypass the sidecar, or another process's would be redirected. Responses stay in
    the default zone. The outbound port serves as the zone's number, because no two tables share it.
    """
    yield "type filter hook output priority -300"
    yield from _returns("meta skuid", rules.exclude_uids)
    yield f"udp dport 53 {rules.app_match} ct original zone set {rules.outbound_port}"


def _probe(rules: Redirection, addresses: str) -> Iterator[str]:
    """Redirect the sidecar's probes; see `raftstate.model.proxy.redirection`. An isolated app's sidecar sends
    none."""
    if not rules.isolated:
        yield f"ip daddr {addresses} tcp dport {rules.outbound_port} redirect to :{rules.outbound_port}"


def _port_probes(rules: Redirection) -> Iterator[str]:
    """Redirect the probes for the ports that are neither redirected nor deliberately excluded."""
    inbound = rules.inbound
    if inbound is None or inbound.only_ports:
        for first, last in dict.fromkeys((*inbound.only_ports, *inbound.exclude_ports) if inbound else ()):
            yield f"ip daddr {port_probe(first)}{f'-{port_probe(last)}' if last != first else ''} return"
        yield from _probe(rules, str(PORT_PROBES))


def _unredirected(rules: Redirection) -> Iterator[str]:
    """Reject what is still addressed to a virtual address after translation, so that it never leaves in plaintext."""
    yield "type filter hook output priority 0"
    for network in rules.exclude_outbound_networks:
        if any(network.network_address in virtual for virtual in VIRTUAL_NETWORKS):
            yield f"{_family(network)} daddr {network} return"
    yield "ip daddr 255.255.255.255 return"  # the broadcast address is in the range, and DHCP needs it
    yield "ct direction reply return"
    for virtual in VIRTUAL_NETWORKS:
        match = f"{_family(virtual)} daddr {virtual}"
        yield f"{match} ct state invalid drop"  # a reset would end the redirected connection that it belongs to
        yield f"{match} meta l4proto tcp reject with tcp reset"
        yield f"{match} reject"


def _untracked(rules: Redirection) -> Iterator[str]:
    """Skip connection tracking for loopback connections that are not redirected, such as the sidecar's to the app."""
    ports = {53, rules.outbound_port, rules.dns.port if rules.dns else 53}
    translated = f"{{ {', '.join(map(str, sorted(ports)))} }}"
    yield "type filter hook output priority -300"
    for addresses in ("ip daddr 127.0.0.0/8", f"ip saddr 127.0.0.0/8 ip daddr {PLACEHOLDER_V4}"):
        yield f"{addresses} tcp dport != {translated} tcp sport != {translated} notrack"


def _inbound(inbound: Inbound, action: str) -> Iterator[str]:
    yield f"type nat hook prerouting priority {_BEFORE_OTHERS}"
    yield f"{_NOT_A_NEW_CONNECTION} return"
    yield "fib daddr type != local return"  # forwarded traffic, such as that of containers
    yield from _open_ports(inbound)
    for match in [f"tcp dport {_range(ports)}" for ports in inbound.only_ports] or ["meta l4proto tcp"]:
        yield f"{match} {action}"


def _inbound_unless_published(inbound: Inbound) -> dict[str, Iterable[str]]:
    """Redirect what no other table translates, and reject what one translates to a protected port of this host."""
    marked = f"meta priority {_TO_REDIRECT} meta l4proto tcp"
    return {
        "inbound": _inbound(inbound, f"meta priority set {_TO_REDIRECT}"),
        "inbound_unpublished": [
            f"type nat hook prerouting priority {_AFTER_OTHERS}",
            f"{marked} redirect to :{inbound.port}",
        ],
        "inbound_unredirected": [
            "type filter hook input priority 0",
            *_open_ports(inbound),
            f"{marked} reject with tcp reset",
        ],
    }


def _open_ports(inbound: Inbound) -> Iterator[str]:
    return _returns("tcp dport", [(inbound.port, inbound.port), *inbound.exclude_ports])


def _returns(selector: str, ranges: Iterable[Range]) -> Iterator[str]:
    return (f"{selector} {_range(each)} return" for each in dict.fromkeys(ranges))


def _range(numbers: Range) -> str:
    first, last = numbers
    return f"{first:d}" if first == last else f"{first:d}-{last:d}"


def _family(address: IPv4Address | IPv6Address | Network) -> str:
    return "ip" if address.version == 4 else "ip6"
