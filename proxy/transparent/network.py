"""Configures the network namespace of this process: loopback, routes and redirect rules."""

import errno
import fcntl
import os
import re
import socket
import struct
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address
from pathlib import Path

from proxy.net.proc import proc_rows, read_proc
from proxy.redirect import nft
from proxy.redirect.rules import VIRTUAL_NETWORKS, Dns, Redirection, render
from proxy.transparent import inspection, linux, tproxy
from raftstate.model.proxy.transparent import PLACEHOLDER_V4, PLACEHOLDER_V6

# The sidecar's ports on the namespace's loopback. A private namespace has its resolver at ``tproxy.DNS_PORT``.
OUTBOUND_PORT = 15001
DNS_PORT = 15053

ROUTE_METRIC = 1 << 20
"""High, so that a container's own default route is preferred."""

_LOOPBACK_INDEX = 1
_SIOCSIFFLAGS = 0x8914
_IFF_UP = 1
_RTM_NEWADDR = 20
_RTM_NEWROUTE = 24
_CREATE_WITH_ACK = 0x1 | 0x4 | 0x400  # NLM_F_REQUEST, NLM_F_ACK, NLM_F_CREATE
_IFA_LOCAL = 2
_IFA_F_NODAD = 2
_RTA_DST = 1
_RTA_OIF = 4
_RTA_PRIORITY = 6
_RTA_PREFSRC = 7
_RT_TABLE_MAIN = 254
_RT_TABLE_LOCAL = 255
_RTPROT_STATIC = 4
_RT_SCOPE_HOST = 254
_RTN_LOCAL = 2


def has_ipv6_route() -> bool:
    """Return whether this network namespace has a default route for IPv6."""
    return any(route[1] == "00" and route[-1] != "lo" for route in proc_rows("/proc/net/ipv6_route"))


def ipv4_addresses() -> list[bytes]:
    """Return the packed IPv4 addresses of this network namespace."""
    try:
        routes = read_proc("/proc/net/fib_trie")
    except OSError:
        return []
    return [socket.inet_aton(found) for found in re.findall(r"-- (\S+)\n(?: +/.*\n)*? +/32 host LOCAL", routes)]


def ipv6_addresses() -> list[bytes]:
    """Return the packed global IPv6 addresses of this network namespace."""
    return [bytes.fromhex(row[0]) for row in proc_rows("/proc/net/if_inet6") if row[3] == "00"]


def add_ipv6_addresses(addresses: list[bytes]) -> None:
    """Let the app bind the host's addresses. For IPv4, the local route is enough."""
    for address in addresses:
        with suppress(OSError):  # IPv6 may be disabled in new namespaces
            _add_address(socket.AF_INET6, address)


def advertised_addresses(registered: str) -> list[IPv4Address | IPv6Address]:
    """Return the addresses, other than loopback, for an instance's registered address or hostname."""
    try:
        found = socket.getaddrinfo(registered, None, type=socket.SOCK_STREAM) if registered else []
    except OSError, ValueError:
        return []
    addresses = dict.fromkeys(ip_address(item[4][0]) for item in found)
    return [item for item in addresses if not (item.is_loopback or item.is_unspecified or item.is_multicast)]


def add_advertised(addresses: tproxy.Addresses) -> None:
    """Put addresses on an interface, where a member of a cluster looks for its own. Raises OSError."""
    add_ipv6_addresses([item.packed for item in addresses if item.version == 6])
    for address in addresses:
        if address.version == 4:
            _add_address(socket.AF_INET, address.packed)
            # Ahead of the kernel's route, so that the app's own connections all come from 127.0.0.1.
            _add_local_route(IPv4Network(address), _RT_TABLE_LOCAL, metric=0)


def other_interfaces() -> list[str]:
    """Return the names of the interfaces that have a route, except loopback."""
    names = {line.split()[0] for line in read_proc("/proc/net/route").splitlines()[1:]}
    names |= {row[-1] for row in proc_rows("/proc/net/ipv6_route")}
    return sorted(names - {"lo"})


def enable_loopback() -> None:
    """Bring the loopback interface up. Raises OSError."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        fcntl.ioctl(sock, _SIOCSIFFLAGS, struct.pack("16sh22x", b"lo", _IFF_UP))


def redirect(dns_port: int = DNS_PORT) -> None:
    """Send all traffic to the sidecar by NAT, and block other interfaces. Raises OSError and RedirectError."""
    linux.pass_on_net_admin()
    nft.load(render(Redirection(OUTBOUND_PORT, dns=Dns(dns_port), isolated=True)))


@dataclass(frozen=True)
class Intercepted:
    """How a namespace's traffic reaches the sidecar."""

    uses_tproxy: bool = False
    packet_sockets: tuple[socket.socket, ...] = ()
    """Empty unless the rules are the complete ones of :func:`tproxy.render`."""


def own_addresses(host_addresses: list[bytes], registered: str) -> tproxy.Addresses:
    """Return the host's addresses at which an app reaches itself.

    If its instance is registered at one of them, the others of that IP version may be those of other instances.
    """
    addresses = [ip_address(packed) for packed in host_addresses]
    chosen = [item for item in addresses if str(item) == registered.lower() and not item.is_loopback]
    for own in chosen:
        addresses = [item for item in addresses if item == own or item.version != own.version]
    return list(addresses)


def intercept_private(pass_tcp: tuple[int, ...], addresses: tproxy.Addresses) -> Intercepted:
    """Send all traffic of a new namespace to the sidecar. Raises OSError and RedirectError."""
    own = {PLACEHOLDER_V4, PLACEHOLDER_V6, *addresses}
    linux.pass_on_net_admin()
    with suppress(OSError, nft.RedirectError):  # the kernel may lack nfnetlink_log, nft_log or nft_socket
        sockets = inspection.packet_sockets(tproxy.RELEASED_MARK)
        nft.load(tproxy.render(OUTBOUND_PORT, pass_tcp, own, complete=True))
        return Intercepted(uses_tproxy=True, packet_sockets=tuple(sockets))
    try:
        nft.load(tproxy.render(OUTBOUND_PORT, pass_tcp, own, complete=False))
    except nft.RedirectError:  # the kernel may lack the module nft_tproxy; any other cause fails again
        redirect(tproxy.DNS_PORT)
        return Intercepted()
    return Intercepted(uses_tproxy=True)


def add_routes(*, ipv6: bool) -> None:
    """Route all addresses to loopback, or connect() would fail before any rule applies. Idempotent. Raises OSError.

    ``ipv6``: whether the host can reach the internet over IPv6. If not, the app's IPv6 connections must fail at once,
    as they would on the host, so that it falls back to IPv4. The sidecar would accept them first and fail later.
    """
    _add_address(socket.AF_INET, PLACEHOLDER_V4.packed)
    _add_local_route(IPv4Network("0.0.0.0/0"))
    with suppress(OSError):  # IPv6 may be disabled
        _add_local_route(IPv6Network("::/0") if ipv6 else VIRTUAL_NETWORKS[1])
        if ipv6:
            _add_address(socket.AF_INET6, PLACEHOLDER_V6.packed)
        else:
            _add_local_route(IPv6Network(PLACEHOLDER_V6))


def allow_low_ports() -> None:
    """Let the app listen on any port, as container runtimes do. It stays at 1024 if ``/proc/sys`` is read-only."""
    with suppress(OSError):
        Path("/proc/sys/net/ipv4/ip_unprivileged_port_start").write_text("0")


def _add_address(family: int, address: bytes) -> None:
    message = struct.pack("BBBBI", family, len(address) * 8, _IFA_F_NODAD, 0, _LOOPBACK_INDEX)
    _netlink(_RTM_NEWADDR, message, {_IFA_LOCAL: address})


def _add_local_route(
    network: IPv4Network | IPv6Network, table: int = _RT_TABLE_MAIN, metric: int = ROUTE_METRIC
) -> None:
    family, source = (socket.AF_INET, "127.0.0.1") if network.version == 4 else (socket.AF_INET6, "::1")
    message = struct.pack(
        "8BI", family, network.prefixlen, 0, 0, table, _RTPROT_STATIC, _RT_SCOPE_HOST, _RTN_LOCAL, 0
    )
    attributes = {
        _RTA_DST: network.network_address.packed,
        _RTA_OIF: struct.pack("I", _LOOPBACK_INDEX),
        _RTA_PRIORITY: struct.pack("I", metric),
        _RTA_PREFSRC: socket.inet_pton(family, source),
    }
    _netlink(_RTM_NEWROUTE, message, attributes)


def _netlink(kind: int, message: bytes, attributes: dict[int, bytes]) -> None:
    """Send one rtnetlink(7) request that creates an object. It is not an error if the object exists."""
    body = message + b"".join(struct.pack("HH", 4 + len(value), key) + value for key, value in attributes.items())
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as sock:
        sock.send(struct.pack("IHHII", 16 + len(body), kind, _CREATE_WITH_ACK, 1, 0) + body)
        code = -struct.unpack_from("i", sock.recv(4096), 16)[0]
    if code not in (0, errno.EEXIST):
        raise OSError(code, os.strerror(code))
