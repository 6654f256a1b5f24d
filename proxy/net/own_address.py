"""Finds an address of this network namespace other than loopback, by asking the kernel for a route."""

import socket
from contextlib import suppress

from raftstate.model.values.address import is_loopback

_DISTANT = ("203.0.113.1", "2001:db8::1")
"""Documentation addresses, which select the default route."""


def own_address(family: int, advertised: str) -> str:
    """Return the source of the route to ``advertised``, or else of the default route; empty if there is none.

    An advertised address itself may belong to a NAT gateway. No packet is sent.
    """
    for destination in (advertised, *_DISTANT):
        with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as sock:
            socket.inet_pton(family, destination)  # skips hostnames and the other family
            sock.connect((destination, 9))
            address = str(sock.getsockname()[0])
            if not is_loopback(address):
                return address
    return ""
