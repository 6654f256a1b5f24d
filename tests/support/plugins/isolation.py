"""Gives each process that runs tests its own network namespace, so that no other process can take its ports.

The namespace looks like an ordinary host: it has ``eth0``, with an address and a default route in both families.
Whatever is sent there is dropped, and the name servers know no name. Without root or ``ip``, tests run on the host's
network, and only the port ranges of `tests.support.ports` keep them apart.
"""

import atexit
import ctypes
import os
import re
import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from dnslib import RCODE, DNSError, DNSRecord

CLONE_NEWNET = 0x40000000
NAMESPACE = Path("/proc/thread-self/ns/net")
RESOLV_CONF = Path("/etc/resolv.conf")
IPV4_SETUP = """
link set lo up
link add eth0 type bridge
link set eth0 arp off up
address add 192.0.2.2/24 dev eth0
route add default via 192.0.2.1
"""
IPV6_SETUP = """
address add fd00::2/64 dev eth0 nodad
route add default via fd00::1
"""

_libc = ctypes.CDLL(None, use_errno=True)
_host_namespace: int | None = None
"""A descriptor of the namespace that this process has left."""


def isolate() -> None:
    """Move this thread, and all that it starts from now on, into a new namespace if the system allows it."""
    global _host_namespace
    try:
        with new_namespace():
            _configure()
            private = os.open(NAMESPACE, os.O_RDONLY)
    except OSError, subprocess.CalledProcessError:
        return
    _host_namespace = os.open(NAMESPACE, os.O_RDONLY)
    _enter(private)
    os.close(private)


def is_isolated() -> bool:
    """Return whether this process has its own namespace."""
    return _host_namespace is not None


@contextmanager
def host_network() -> Iterator[None]:
    """Return this thread to the host's network for a while, to download packages."""
    if _host_namespace is None:
        yield
        return
    with inside(_host_namespace):
        yield


@contextmanager
def inside(namespace: int) -> Iterator[None]:
    """Move this thread for a while into the namespace that a descriptor refers to."""
    with NAMESPACE.open("rb") as current:
        _enter(namespace)
        try:
            yield
        finally:
            _enter(current.fileno())


@contextmanager
def new_namespace() -> Iterator[None]:
    """Move this thread into an empty namespace for a while. Raises OSError."""
    with NAMESPACE.open("rb") as current:
        _check(_libc.unshare(CLONE_NEWNET))
        try:
            yield
        finally:
            _enter(current.fileno())


def _configure() -> None:
    _ip(IPV4_SETUP)
    with suppress(subprocess.CalledProcessError):  # IPv6 may be disabled
        _ip(IPV6_SETUP)
    for address in set(re.findall(r"^nameserver\s+([\d.]+)\s*$", RESOLV_CONF.read_text(), re.MULTILINE)):
        _ip(f"route replace local {address} dev lo")
        server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        atexit.register(server.close)
        server.bind((address, 53))
        threading.Thread(target=_deny_all_names, args=(server,), daemon=True).start()


def _deny_all_names(server: socket.socket) -> None:
    """Respond with NXDOMAIN, since each lookup would otherwise wait for its timeout."""
    while server.fileno() >= 0:
        with suppress(DNSError, OSError):
            query, client = server.recvfrom(4096)
            reply = DNSRecord.parse(query).reply()
            reply.header.rcode = RCODE.NXDOMAIN
            server.sendto(reply.pack(), client)


def _ip(commands: str) -> None:
    subprocess.run(["ip", "-batch", "-"], input=commands, text=True, capture_output=True, check=True)


def _enter(namespace: int) -> None:
    _check(_libc.setns(namespace, CLONE_NEWNET))


def _check(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
