"""The nftables rules of a private namespace, in which every address is routed to loopback.

TPROXY delivers a packet to the sidecar's socket without changing it. Unlike a redirect, it needs neither NAT nor
connection tracking, which the kernel would apply to every packet in the namespace. There are no rules for isolation,
because the namespace has no other interface, and the app has no capability to add one.

Without the kernel's ``nft_tproxy``, ``nft_socket``, ``nft_log`` and ``nfnetlink_log``, the sidecar accepts every
connection first, and counts no dropped datagrams. It reaches the app only at loopback or a wildcard address.

Also, a UDP socket that listens on a wildcard address receives what the application sends to that port of any host.
"""

from collections.abc import Collection
from ipaddress import IPv4Address, IPv6Address

from proxy.redirect.holding import LOG_GROUP, SETS
from proxy.redirect.rules import TABLE_PREFIX
from raftstate.model.proxy.transparent import VIRTUAL_V4, VIRTUAL_V6

DNS_PORT = 53
"""The resolver's port. Without NAT, a response must be sent from the port that was queried."""

# The marks of what `proxy.listeners.handshakes` sends, and of the sidecar's connections to the app. The app has no
# capability to set one.
RELEASED_MARK = 1
INBOUND_MARK = 2

DATAGRAMS_PER_S_MAX = 1000
"""How many dropped datagrams are logged to the sidecar."""
Addresses = Collection[IPv4Address | IPv6Address]


def render(outbound_port: int, pass_tcp: tuple[int, ...], own: Addresses, *, complete: bool) -> str:
    """Return a script that creates the table. The two most frequent kinds of packet match the first two verdicts.

    ``complete`` rules need more kernel modules. They hold handshakes, log dropped datagrams, and deliver to an app
    that is bound to another address than loopback. They let a wildcard socket receive at the ``own`` addresses, which
    must include both IP versions, and at no other unicast address.
    """
    dns = f"meta l4proto {{ tcp, udp }} th dport {DNS_PORT}"
    statements = (
        "type filter hook prerouting priority -150",
        *(("tcp flags & (syn | ack) == syn jump opening", "meta l4proto != tcp jump other") if complete else ()),
        "ip daddr 127.0.0.1 accept",
        f"ip daddr != 127.0.0.0/8 tcp dport != {DNS_PORT} tproxy ip to 127.0.0.1:{outbound_port} accept",
        "ip6 daddr ::1 accept",
        f"tcp dport != {DNS_PORT} tproxy ip6 to [::1]:{outbound_port} accept",
        f"{dns} tproxy ip to 127.0.0.1:{DNS_PORT} accept",
        f"{dns} tproxy ip6 to [::1]:{DNS_PORT} accept",
        "ip daddr 127.0.0.0/8 accept",
        # What the sidecar has not taken must not reach a port on which the app listens at the wildcard address.
        "tcp flags & (syn | ack) == syn reject with tcp reset",
        f"ip daddr {VIRTUAL_V4} ip daddr != 255.255.255.255 reject",
        f"ip6 daddr {VIRTUAL_V6} reject",
        *(("meta l4proto udp jump datagram",) if complete else ()),
    )
    blocks = {**(_complete(pass_tcp, own) if complete else {}), "chain intercept": statements}
    lines = [f"table inet {TABLE_PREFIX}sidecar {{"]
    for name, block in blocks.items():
        lines += [f"  {name} {{", *(f"    {statement};" for statement in block), "  }"]
    return "\n".join([*lines, "}\n"])


def _complete(pass_tcp: tuple[int, ...], own: Addresses) -> dict[str, tuple[str, ...]]:
    released = f"meta mark {RELEASED_MARK}"
    passed = f"tcp dport {{ {', '.join(map(str, pass_tcp))} }} goto hold"
    log_error = f"limit rate {DATAGRAMS_PER_S_MAX}/second burst {DATAGRAMS_PER_S_MAX} packets log group {LOG_GROUP}"
    own4, own6 = (", ".join(sorted(str(item) for item in own if item.version == version)) for version in (4, 6))
    return {
        **SETS,
        "chain hold": (
            f"{released} update @open4 {{ ip daddr . tcp dport }}",
            f"{released} update @open6 {{ ip6 daddr . tcp dport }}",
            f"{released} return",
            "ip daddr . tcp dport @open4 return",
            "ip6 daddr . tcp dport @open6 return",
            f"iif @heartbeat log group {LOG_GROUP} queue-threshold 1 drop",
        ),
        "chain opening": (
            f"meta mark {INBOUND_MARK} accept",
            *((f"ip daddr 127.0.0.1 {passed}", f"ip6 daddr ::1 {passed}") if pass_tcp else ()),
            "ip daddr 127.0.0.0/8 return",
            "ip6 daddr ::1 return",
            f"tcp dport {DNS_PORT} return",
            "socket wildcard 0 accept",  # the app calls an address that it has bound
            f"ip daddr {{ {own4} }} socket wildcard 1 accept",
            f"ip6 daddr {{ {own6} }} socket wildcard 1 accept",
            "goto hold",
        ),
        "chain datagram": (
            f"ip daddr {{ {own4}, 224.0.0.0/4, 255.255.255.255 }} return",
            f"ip6 daddr {{ {own6}, ff00::/8 }} return",
            "socket wildcard 1 reject",
        ),
        "chain other": (
            f"{released} update @heartbeat {{ iif }} drop",
            f"icmp type destination-unreachable {log_error}",
            f"icmpv6 type destination-unreachable {log_error}",
        ),
    }
