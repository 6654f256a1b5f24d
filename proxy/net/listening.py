"""Lists the TCP listeners in this process's network namespace with sock_diag(7), which needs no privileges."""

import socket
import struct
from ipaddress import IPv6Address, ip_address

from proxy.net.packets import netlink_records

_NETLINK_SOCK_DIAG = 4
_DUMP_REQUEST = 0x1 | 0x300
_SOCK_DIAG_BY_FAMILY = 20
_TCP_LISTEN = 10
_INET_DIAG_SKV6ONLY = 11


def bound_addresses(port: int) -> list[str]:
    """Return the addresses of the listeners on a port, or on any port if it is 0. Raises OSError."""
    found: list[str] = []
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as sock:
        for family in (socket.AF_INET, socket.AF_INET6):
            request = struct.pack("BB2xI2s46x", family, socket.IPPROTO_TCP, 1 << _TCP_LISTEN, port.to_bytes(2))
            sock.send(struct.pack("IHHII", 16 + len(request), _SOCK_DIAG_BY_FAMILY, _DUMP_REQUEST, 1, 0) + request)
            is_done = False
            while not is_done:
                for kind, message in netlink_records(sock.recv(65536), "IH", 16):
                    is_done = kind != _SOCK_DIAG_BY_FAMILY
                    if not is_done and port in (0, int.from_bytes(message[4:6])):
                        found += _addresses(message)
    return list(dict.fromkeys(found))


def _addresses(message: bytes) -> list[str]:
    """Return the addresses of an ``inet_diag_msg``. A dual-stack socket has both wildcard addresses."""
    address = ip_address(message[8:12] if message[0] == socket.AF_INET else message[8:24])
    if isinstance(address, IPv6Address):
        address = address.ipv4_mapped or address
    if address.version == 4 or not address.is_unspecified:
        return [str(address)]
    is_v6_only = dict(netlink_records(message[72:], "HH", 4)).get(_INET_DIAG_SKV6ONLY) == b"\1"
    return ["::"] if is_v6_only else ["0.0.0.0", "::"]
