"""The nftables rules of a private namespace, in which every address is routed to loopback.

TPROXY delivers a packet to the sidecar's socket without changing it. Unlike a redirect, it needs neither NAT nor
connection tracking, which the kernel would apply to every packet in the namespace. There are no rules for isolation,
because the namespace has no other interface, and the app has no capability to add one.
"""

from __future__ import annotations

from cli.redirect.rules import TABLE_PREFIX
from raftstate.model.transparent import VIRTUAL_V4, VIRTUAL_V6

DNS_PORT = 53
"""The resolver's port. Without NAT, a response must be sent from the port that was queried."""


def render(outbound_port: int) -> str:
    """Return a script that creates the table. The two most frequent kinds of packet match the first two rules."""
    dns = f"meta l4proto {{ tcp, udp }} th dport {DNS_PORT}"
    statements = (
        "type filter hook prerouting priority -150",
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
    )
    rules = "".join(f"    {statement};\n" for statement in statements)
    return f"table inet {TABLE_PREFIX}sidecar {{\n  chain intercept {{\n{rules}  }}\n}}\n"
