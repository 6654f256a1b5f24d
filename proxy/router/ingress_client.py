# mypy: disable-error-code="explicit-override"
"""A client outside the mesh, connected to an ingress gateway."""

from typing import Any

from proxy.channels.socket_channel import SocketChannel
from proxy.http.client import Client
from proxy.http.counters import HttpCounters
from proxy.identity.ingress_tls import IngressTlsObject
from proxy.message.headers import NO_HEADERS, Field, Headers
from proxy.net.channel import Channel
from proxy.net.trusted_proxies import TrustedProxies


class IngressClient(Client):
    """An ingress client, or a trusted load balancer that makes requests for many of them."""

    def __init__(self, channel: Channel, counters: HttpCounters, trusted: TrustedProxies) -> None:
        super().__init__(channel, counters)
        transport: Any = channel.transport if isinstance(channel, SocketChannel) else None
        tls = transport.get_extra_info("ssl_object") if transport is not None else None
        self._tls: IngressTlsObject | None = tls if isinstance(tls, IngressTlsObject) else None
        self._origin = (self.address, b"http" if tls is None else b"https")
        self._trusted: TrustedProxies | None = trusted if self.address in trusted else None
        self.certificate_fields: list[Field] = self._tls.client_cert_headers() if self._tls is not None else []
        """Headers that describe the client's certificate."""
        self.forwarded_for: tuple[bytes, str, bytes] = (b"", "", b"")
        """The cache key of the forwarded-headers filter: (authority, client address, scheme)."""
        self.host = b""
        self.forwarding_headers: Headers = NO_HEADERS
        """With ``host``, the result that the filter has cached for that key."""

    @property
    def name(self) -> str:
        """The client's name in log lines."""
        return f"the client {self.address}"

    @property
    def is_trusted_proxy(self) -> bool:
        """Whether the connection comes from one of the listener's ``TrustedProxies``."""
        return self._trusted is not None

    def origin_of(self, headers: Headers) -> tuple[str, bytes]:
        """Return the address and scheme of a request's client. A trusted load balancer reports them in headers."""
        if self._trusted is None:
            return self._origin
        schemes = [value for value in headers.values(b"x-forwarded-proto") if value in (b"http", b"https")]
        address = self._trusted.client(headers.values(b"x-forwarded-for"), self.address)
        return address, schemes[-1] if schemes else self._origin[1]

    def serves(self, host: bytes) -> bool:
        """Whether requests for ``host`` may use this connection, given the server certificate it was opened with."""
        return self._tls is None or self._trusted is not None or self._tls.serves_host(host.decode("latin-1"))
