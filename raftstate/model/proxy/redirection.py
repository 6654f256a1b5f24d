"""How an unprivileged sidecar verifies its redirection rules, which only root can list.

The rules redirect some loopback addresses to the sidecar's outbound port, and the sidecar keeps connecting to them.
Without a matching rule such a connection is refused, and it never leaves the host.
"""

from ipaddress import IPv4Network

VERIFIED, MISSING, LOOP, UNVERIFIED = "verified", "missing", "loop", "unverified"
"""The states of a sidecar's rules. The state is empty if the sidecar needs none."""
RULES_PROBES = IPv4Network("127.76.0.0/16")
"""Redirected for every user. The last two bytes are the inbound port, so rules for another port do not match."""
LOOP_PROBE = "127.77.0.1"
"""Redirected only for the processes that the rules treat as the app."""
PORT_PROBES = IPv4Network("127.78.0.0/16")
"""The last two bytes are a port of the app. Redirected if the rules cover only some ports, and omit this one."""
PROBE_INTERVAL_S = 2.0
RELAY_PRIORITY = 5
"""The ``SO_PRIORITY`` of a sidecar's passthrough connections and DNS queries. The rules reject these instead of
redirecting them again, which ends a loop. Unlike a mark it needs no privilege, and no ``IP_TOS`` value
maps to it."""


def rules_probe(inbound_port: int) -> str:
    """Return the address that is redirected if there are rules for this inbound port."""
    return str(RULES_PROBES[inbound_port])


def port_probe(app_port: int) -> str:
    """Return the address that is redirected if the rules leave this port unprotected."""
    return str(PORT_PROBES[app_port])


def is_probe(packed: bytes) -> bool:
    """Whether a connection's original destination is one of the probe addresses."""
    return len(packed) == 4 and packed[0] == 127 and packed[1] in (76, 77, 78)


def state_of(*, has_rules: bool, loops: bool) -> str:
    """Return the state, given which probes were redirected."""
    return LOOP if loops else VERIFIED if has_rules else MISSING
