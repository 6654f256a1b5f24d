"""Parses and writes PROXY protocol headers, with which a proxy reports the addresses of a client's connection. Pure.

Source: "The PROXY protocol, Versions 1 & 2" (HAProxy), section 2.
"""

import socket
import struct
from typing import NamedTuple

from proxy.errors import ProxyError

HEADER_BYTES_MAX = 4096
"""The largest version 2 header that is accepted. The format allows 64 KiB."""

_V1_START, _V1_BYTES_MAX = b"PROXY ", 107
_V1_FAMILIES = {"TCP4": socket.AF_INET, "TCP6": socket.AF_INET6}
_V2_START, _V2_FIXED_BYTES = b"\r\n\r\n\0\r\nQUIT\n", 16
_LOCAL, _PROXY = 0x20, 0x21
_TCP4, _TCP6 = 0x11, 0x21
_V2_ADDRESSES = {_TCP4: struct.Struct("!4s4sHH"), _TCP6: struct.Struct("!16s16sHH")}
_WITHOUT_TCP_ADDRESSES = frozenset((0x00, 0x12, 0x22, 0x31, 0x32))
"""Unspecified, UDP and Unix sockets."""
_ALPN, _AUTHORITY = 0x01, 0x02
_MAPPED = bytes(10) + b"\xff\xff"

Endpoint = tuple[str, int]
"""An IP address and a port."""


class BadProxyHeader(ProxyError):
    """A connection does not start with a valid PROXY protocol header."""


class ProxyHeader(NamedTuple):
    """A parsed header. Without addresses, the connection is the proxy's own, such as a health check."""

    size: int
    source: Endpoint | None = None
    destination: Endpoint | None = None


def parse_header(data: bytes) -> ProxyHeader | None:
    """Return the header at the start of ``data``; None if it is incomplete. Raises :class:`BadProxyHeader`."""
    if data.startswith(_V2_START):
        return _parse_v2(data)
    if data.startswith(_V1_START):
        return _parse_v1(data)
    if _V2_START.startswith(data) or _V1_START.startswith(data):
        return None
    raise BadProxyHeader("it sent no PROXY protocol header")


def _parse_v1(data: bytes) -> ProxyHeader | None:
    end = data.find(b"\r\n", 0, _V1_BYTES_MAX)
    if end < 0:
        if len(data) >= _V1_BYTES_MAX:
            raise BadProxyHeader(f"its PROXY protocol line is longer than {_V1_BYTES_MAX} bytes")
        return None
    fields = data[len(_V1_START) : end].decode("latin-1").split(" ")
    if fields[0] == "UNKNOWN":
        return ProxyHeader(end + 2)
    if len(fields) != 5 or fields[0] not in _V1_FAMILIES:
        raise BadProxyHeader("its PROXY protocol line is malformed")
    family = _V1_FAMILIES[fields[0]]
    return ProxyHeader(
        end + 2, _v1_endpoint(family, fields[1], fields[3]), _v1_endpoint(family, fields[2], fields[4])
    )


def _v1_endpoint(family: int, address: str, port: str) -> Endpoint:
    if not (port.isascii() and port.isdigit() and int(port) < 65536):
        raise BadProxyHeader("its PROXY protocol line has an invalid port")
    try:
        return _text(socket.inet_pton(family, address)), int(port)
    except OSError, ValueError:
        raise BadProxyHeader("its PROXY protocol line has an invalid address") from None


def _parse_v2(data: bytes) -> ProxyHeader | None:
    if len(data) < _V2_FIXED_BYTES:
        return None
    command, transport, length = struct.unpack_from("!BBH", data, len(_V2_START))
    size = _V2_FIXED_BYTES + length
    if command not in (_LOCAL, _PROXY):
        raise BadProxyHeader("its PROXY protocol header has an unknown version or command")
    if size > HEADER_BYTES_MAX:
        raise BadProxyHeader(f"its PROXY protocol header is larger than {HEADER_BYTES_MAX} bytes")
    if len(data) < size:
        return None
    if command == _LOCAL or transport in _WITHOUT_TCP_ADDRESSES:
        return ProxyHeader(size)
    if transport not in _V2_ADDRESSES or length < _V2_ADDRESSES[transport].size:
        raise BadProxyHeader("its PROXY protocol header has invalid addresses")
    source, destination, source_port, destination_port = _V2_ADDRESSES[transport].unpack_from(data, _V2_FIXED_BYTES)
    return ProxyHeader(size, (_text(source), source_port), (_text(destination), destination_port))


def _text(packed: bytes) -> str:
    packed = _unmapped(packed)
    return socket.inet_ntop(socket.AF_INET if len(packed) == 4 else socket.AF_INET6, packed)


def _unmapped(packed: bytes) -> bytes:
    return packed.removeprefix(_MAPPED)


def _packed(source: Endpoint, destination: Endpoint) -> tuple[bytes, bytes]:
    """Return both addresses in one family: IPv4 if both are IPv4 or IPv4-mapped, otherwise IPv6."""
    first, second = (
        _unmapped(socket.inet_pton(socket.AF_INET6 if ":" in host else socket.AF_INET, host.partition("%")[0]))
        for host, _ in (source, destination)
    )
    if len(first) == len(second):
        return first, second
    return (_MAPPED + first, second) if len(first) == 4 else (first, _MAPPED + second)


def header_v1(source: Endpoint, destination: Endpoint) -> bytes:
    """Return the text header of a connection."""
    packed = _packed(source, destination)
    name = "TCP4" if len(packed[0]) == 4 else "TCP6"
    addresses = " ".join(socket.inet_ntop(_V1_FAMILIES[name], item) for item in packed)
    return f"PROXY {name} {addresses} {source[1]} {destination[1]}\r\n".encode()


def header_v2(source: Endpoint, destination: Endpoint, server_name: str = "", alpn: str = "") -> bytes:
    """Return the binary header of a connection, with its TLS SNI and application protocol if it has them."""
    first, second = _packed(source, destination)
    body = first + second + struct.pack("!HH", source[1], destination[1])
    for kind, value in ((_ALPN, alpn.encode()), (_AUTHORITY, server_name.encode())):
        if value:
            body += struct.pack("!BH", kind, len(value)) + value
    return _V2_START + struct.pack("!BBH", _PROXY, _TCP4 if len(first) == 4 else _TCP6, len(body)) + body
