"""Connections to external services through a forward proxy, with HTTP CONNECT (RFC 9110, section 9.3.6)."""

import asyncio
import base64
import re
import socket
from collections.abc import Callable
from time import monotonic

from proxy.clusters.external.addresses import HostAddresses, MeshAddresses
from proxy.clusters.external.forward_proxy import ForwardProxy
from proxy.clusters.external.host import ConnectedSocket, Host
from proxy.net.tasks import Tasks
from raftstate.model.values.address import host_port, is_ip

RESPONSE_BYTES_MAX = 16384
CREDENTIALS_BYTES_MAX = 4096
TUNNEL_REUSE_S = 30.0
"""How long a pooled tunnel is reused. The proxy resolves the name, so only a new tunnel sees a DNS change."""

_HOSTNAME = re.compile(r"([a-z0-9_-]{1,63}\.)*[a-z_][a-z0-9_-]{0,62}", re.IGNORECASE)
"""The last label must start with a letter. Otherwise the proxy could read the name as an IP address."""
_STATUS_LINE = re.compile(rb"HTTP/1\.[01] (\d{3})\b")
_END_OF_HEAD = re.compile(rb"\n\r?\n")


class EgressNetwork:
    """Decides for each external host whether it is reached directly or through the forward proxy."""

    def __init__(self, tasks: Tasks, mesh_addresses: MeshAddresses, proxy: ForwardProxy | None) -> None:
        self._tasks, self._mesh_addresses = tasks, mesh_addresses
        self._tunnels = None if proxy is None else Tunnels(proxy, tasks)

    def host(self, host: str, port: int) -> Host:
        """Return the host with this name and port."""
        if self._tunnels is not None and self._tunnels.proxy.is_used_for(host, port):
            return TunneledHost(host, port, self._tunnels)
        return HostAddresses(host, port, self._tasks, self._mesh_addresses)

    def tick(self, now: float) -> None:
        """Refresh the proxy's addresses. Called every second."""
        if self._tunnels is not None:
            self._tunnels.addresses.tick(now)


class Tunnels:
    """Opens tunnels through one forward proxy."""

    def __init__(self, proxy: ForwardProxy, tasks: Tasks) -> None:
        self.proxy = proxy
        self.addresses = HostAddresses(proxy.host, proxy.port, tasks, None)

    async def open(self, host: str, port: int) -> ConnectedSocket:
        """Open a tunnel, and return the connection with the proxy's response consumed.

        Raises OSError; has no timeout.
        """
        credentials = read_credentials(self.proxy)
        request = connect_request(host, port, credentials)
        try:
            connected = await self.addresses.connect()
        except OSError as error:
            raise OSError(f"cannot connect to the forward proxy {self.proxy}: {error.strerror or error}") from None
        try:
            await asyncio.get_running_loop().sock_sendall(connected.sock, request)
            while (status := _status(await _read_head(connected.sock))) < 200:
                pass  # an interim response
            if status >= 300:
                raise OSError(f"it responds with {status}: {_advice(status, authenticated=bool(credentials))}")
        except BaseException as error:
            connected.close()
            if isinstance(error, OSError):
                raise OSError(
                    f"no tunnel through the forward proxy {self.proxy}: {error.strerror or error}"
                ) from None
            raise
        return connected


class TunneledHost:
    """A host behind the forward proxy, which resolves its name."""

    has_expired = False

    def __init__(self, host: str, port: int, tunnels: Tunnels) -> None:
        self.host, self.port = host, port
        self._tunnels = tunnels

    def tick(self, now: float) -> None:
        """Do nothing: nothing is cached."""

    async def refresh(self, wait_s: float) -> None:
        """Do nothing: nothing is cached."""

    async def connect(self) -> ConnectedSocket:
        """Return a new tunnel to the host. Raises OSError; has no timeout."""
        return await self._tunnels.open(self.host, self.port)

    async def probe(self) -> None:
        """Check that the proxy opens a tunnel to the host. Raises OSError; has no timeout."""
        (await self.connect()).close()

    def staleness_check(self, connected: ConnectedSocket) -> Callable[[], bool]:
        """Return a function that tells whether a tunnel is too old for new requests."""
        until = monotonic() + TUNNEL_REUSE_S
        return lambda: monotonic() >= until


def read_credentials(proxy: ForwardProxy) -> bytes:
    """Return ``USER:PASSWORD``; empty if there are no credentials. Raises OSError.

    The file is read each time, so that the credentials can be rotated.
    """
    path = proxy.credentials_file
    if not path:
        return proxy.credentials.encode()
    try:
        with open(path, "rb") as file:
            content = file.read(CREDENTIALS_BYTES_MAX + 1)
    except OSError as error:
        raise OSError(f"cannot read the forward proxy's credentials from {path}: {error.strerror}") from None
    lines = content.splitlines()
    if len(content) > CREDENTIALS_BYTES_MAX or len(lines) != 1 or b":" not in lines[0]:
        raise OSError(f"{path} must contain the forward proxy's credentials as one line, USER:PASSWORD")
    return lines[0]


def connect_request(host: str, port: int, credentials: bytes) -> bytes:
    """Return the request for a tunnel. Raises OSError for an invalid host, which may come from a caller's SNI."""
    try:
        name = host.rstrip(".").encode("idna").decode()
    except UnicodeError:
        name = ""
    if not (_HOSTNAME.fullmatch(name) or (is_ip(name) and "%" not in name)):
        raise OSError("it is not a valid hostname")
    target = host_port(name, port).encode()
    authorization = b"Proxy-Authorization: Basic %b\r\n" % base64.b64encode(credentials) if credentials else b""
    return b"CONNECT %b HTTP/1.1\r\nHost: %b\r\n%b\r\n" % (target, target, authorization)


async def _read_head(sock: socket.socket) -> bytes:
    """Read a response head and nothing after it: in protocols such as SMTP, the server speaks first."""
    head = b""
    while len(head) < RESPONSE_BYTES_MAX:
        data = await _peek(sock)
        if not data:
            raise OSError("it closed the connection without a response")
        if (end := _END_OF_HEAD.search(head + data)) is not None:
            return head + sock.recv(end.end() - len(head))
        head += sock.recv(len(data))
    raise OSError(f"its response head is larger than {RESPONSE_BYTES_MAX} bytes")


async def _peek(sock: socket.socket) -> bytes:
    """Wait for data, and return it without consuming it; empty at the end of the stream."""
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(sock.fileno(), readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(sock.fileno())
    return sock.recv(RESPONSE_BYTES_MAX, socket.MSG_PEEK)


def _status(head: bytes) -> int:
    if (match := _STATUS_LINE.match(head)) is None:
        raise OSError("its response is not HTTP; check the proxy's port")
    return int(match[1])


def _advice(status: int, *, authenticated: bool) -> str:
    if status in (401, 407):
        if authenticated:
            return "it rejects the credentials, or does not accept Basic authentication"
        return "it requires credentials; set -forward-proxy-credentials"
    if status >= 500:
        return "it cannot resolve or reach the host"
    return "allow CONNECT to this host and port at the proxy, or add the host to -no-proxy"
