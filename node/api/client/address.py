"""An agent's address, and connections to it over TCP, TLS or a Unix socket."""

import socket
import urllib.parse
from typing import NamedTuple

from node.api.client.tls_settings import TlsSettings
from raftstate.model.values.address import LOOPBACK, host_port
from raftstate.user_errors import UsageError
lazy from node.api.client.tls import client_context

DEFAULT_ADDRESS = "127.0.0.1:8500"

# Default ports for an address that is not a URL and has no port.
HTTP_PORT = 8500
HTTPS_PORT = 8501


class AgentAddress(NamedTuple):
    """A parsed agent address: a TCP endpoint with an optional path prefix, or a Unix socket."""

    scheme: str
    """``http``, ``https`` or ``unix``."""
    host: str = "localhost"
    port: int = 0
    path: str = ""
    """The socket path, or the URL prefix before ``/v1``."""

    @classmethod
    def parse(cls, text: str, *, https: bool = False) -> AgentAddress:
        """Parse ``HOST[:PORT]``, ``:PORT``, a URL or ``unix://PATH``. ``https`` upgrades http to https.

        The default port is 80 or 443 for a URL, and the agent's default otherwise. Raises :class:`UsageError`.
        """
        scheme, is_url, rest = text.strip().rpartition("://")
        scheme = scheme.lower() if is_url else "http"
        if scheme == "unix":
            if not rest:
                raise _invalid_address(text, "the socket's path is missing")
            return cls("unix", path=rest)
        if scheme not in ("http", "https"):
            raise _invalid_address(text, f"unsupported scheme {scheme!r}")
        if scheme == "http" and https:
            scheme = "https"
        if rest.count(":") > 1 and "[" not in rest:
            rest = f"[{rest}]"  # a bare IPv6 address
        elif rest.startswith(":"):
            rest = LOOPBACK + rest
        try:
            parts = urllib.parse.urlsplit(f"//{rest}")
            host = parts.hostname
            port = parts.port
        except ValueError as error:
            raise _invalid_address(text, str(error)) from None
        if not host or parts.username or parts.password or parts.query or parts.fragment or port == 0:
            raise _invalid_address(text, "only a host, a port and a path are allowed")
        default_port = {"http": (HTTP_PORT, 80), "https": (HTTPS_PORT, 443)}[scheme][bool(is_url)]
        return cls(scheme, host, port or default_port, parts.path.rstrip("/"))

    @property
    def prefix(self) -> str:
        """The URL prefix before ``/v1``."""
        return "" if self.scheme == "unix" else self.path

    @property
    def url(self) -> str:
        """The base URL of the API. For a Unix socket it only supplies the ``Host`` header."""
        if self.scheme == "unix":
            return "http://localhost"
        return f"{self.scheme}://{host_port(self.host, self.port)}{self.path}"

    @property
    def authority(self) -> str:
        """The value of the ``Host`` header."""
        if self.scheme == "unix":
            return self.host
        host = self.host.partition("%")[0].encode("idna").decode()
        default_port = ":443" if self.scheme == "https" else ":80"
        return host_port(host, self.port).removesuffix(default_port)

    def redirected(self, path: str, location: str) -> AgentAddress | None:
        """Return the API's new address after a redirect of a request for ``path``; None if it is unsafe to follow.

        The token must not reach another host or lose its encryption, and a write must not reach another key.
        """
        try:
            parts = urllib.parse.urlsplit(urllib.parse.urljoin(self.url + path, location))
            prefix, version, rest = parts.path.partition("/v1/")
            moved = AgentAddress.parse(f"{parts.scheme}://{parts.netloc}{prefix}")
        except ValueError, UsageError:
            return None
        is_same_path = urllib.parse.unquote(version + rest) == urllib.parse.unquote(path.partition("?")[0])
        is_secure = self.scheme != "unix" and moved.scheme in (self.scheme, "https")
        return moved if moved.host == self.host and is_same_path and is_secure else None

    def connect(self, tls: TlsSettings, timeout_s: float) -> socket.socket:
        """Open a connection. Raises OSError, UnicodeError for an invalid hostname, and :class:`UsageError`."""
        if self.scheme == "unix":
            return _connect_unix(self.path, timeout_s)
        if self.scheme == "http":
            return self._connect_tcp(timeout_s)
        context = client_context(tls)
        with self._connect_tcp(timeout_s) as sock:  # the TLS socket takes over its descriptor
            return context.wrap_socket(sock, server_hostname=tls.server_name or self.host)

    def _connect_tcp(self, timeout_s: float) -> socket.socket:
        sock = socket.create_connection((self.host, self.port), timeout_s)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return sock


def _invalid_address(text: str, reason: str) -> UsageError:
    return UsageError(
        f"invalid agent address {text!r} ({reason}). Expected HOST:PORT, http(s)://HOST:PORT or unix:///PATH"
    )


def _connect_unix(path: str, timeout_s: float) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    sock.settimeout(timeout_s)
    try:
        sock.connect(path)
    except OSError:
        sock.close()
        raise
    return sock
