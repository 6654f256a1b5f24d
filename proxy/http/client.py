"""What a listener knows about the client of a downstream connection."""

from collections.abc import Callable
from typing import Final

from proxy.channels.peername import peername_of
from proxy.http.counters import HttpCounters
from proxy.message.headers import NO_HEADERS, Headers
from proxy.net.channel import NO_PEER, Channel
from proxy.net.mypyc_hints import mypyc_attr
from proxy.net.trusted_proxies import normalize_address
from raftstate.model.values.identity import Identity

ANONYMOUS: Final = Identity(service="")


@mypyc_attr(allow_interpreted_subclasses=True)
class Client:
    """What is known about a client for the whole life of its connection."""

    def __init__(
        self,
        channel: Channel,
        counters: HttpCounters,
        identity: Identity = ANONYMOUS,
        on_close: Callable[[], None] | None = None,
    ) -> None:
        self.channel = channel
        self.counters = counters
        """Where its requests are counted."""
        self.identity = identity
        """The mesh identity that it proved by mTLS; :data:`ANONYMOUS` without one."""
        self.certificate_sha256 = ""
        """The hex digest of its DER-encoded certificate; empty if unknown."""
        self.identity_headers: Headers = NO_HEADERS
        """Cached by :mod:`proxy.filters.client_cert`."""
        self.on_close = on_close
        """Called once, when the connection has ended."""
        self.dialed = ""
        """The external ``HOST:PORT`` to which the app connected, followed by any other names of the same address,
        separated by spaces. Empty if the app named only a service.
        """
        self._address: str | None = None

    @property
    def peer(self) -> tuple[str, int] | None:
        """The address and port that the connection came from; None if unknown."""
        return peername_of(self.channel)

    @property
    def address(self) -> str:
        """The IP address that the connection came from; empty if unknown."""
        if self._address is None:
            peer = self.peer
            address = peer[0] if peer is not None else ""
            self._address = normalize_address(address) if ":" in address else address  # IPv4 is normalized already
        return self._address

    @property
    def name(self) -> str:
        """The client's name in log lines."""
        return self.identity.name or "the local app"


NO_CLIENT: Final = Client(NO_PEER, HttpCounters())
"""The client of a stream that the proxy opens itself."""
