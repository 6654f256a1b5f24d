# mypy: disable-error-code="explicit-override"
"""Ingress HTTP connections, whose requests may belong to different listeners of one port.

On a plaintext port, each request's ``Host`` selects the listener, and with it the pipeline and the router.
"""

from collections.abc import Callable

from proxy.http.client import Client
from proxy.http.exchange import Exchange
from proxy.http.manager import ConnectionManager
from proxy.http.pipeline import Pipeline
from proxy.matching.hostnames import Hostnames
from proxy.net.channel import Channel
from proxy.router.h1 import RoutedHttp1Connection
from proxy.router.h2 import RoutedExchange, RoutedHttp2Connection
from proxy.router.router import Router


class VirtualHost:
    """The connection manager and router that serve one listener's requests."""

    def __init__(
        self, router: Router, manager: Callable[[], ConnectionManager], new_client: Callable[[Channel], Client]
    ) -> None:
        self.router = router
        self.manager = manager
        self.new_client = new_client
        self.hostnames: Hostnames | None = None
        """Set if the listener shares a plaintext port."""
        self.by_hostname: dict[str, VirtualHost] = {}
        """The listeners that share the port, by hostname."""


class _HostSelector:
    """Assigns the requests of one connection to listeners."""

    def __init__(self, own: VirtualHost, client: Client) -> None:
        """``own``: the listener that accepted the connection. It also serves the hosts that no listener matches."""
        self.own = own
        self._last = own
        self._client = client
        """The client object for the last request's listener, so that each listener counts its own requests."""

    def select(self, exchange: Exchange) -> VirtualHost:
        own = self.own
        hostname = own.hostnames.match_authority(exchange.received.authority) if own.hostnames is not None else None
        host = own if hostname is None else own.by_hostname[hostname]
        if host is not self._last:
            self._last, self._client = host, host.new_client(self._client.channel)
        exchange.client = self._client
        return host


class IngressHttp1Connection(RoutedHttp1Connection):
    """An ingress client's HTTP/1.1 connection."""

    def __init__(self, host: VirtualHost, channel: Channel) -> None:
        client = host.new_client(channel)
        self._hosts = _HostSelector(host, client)
        super().__init__(host.manager(), client, host.router)

    def _select_pipeline(self, exchange: Exchange) -> Pipeline:
        own = self._hosts.own
        if own.hostnames is None:
            self._router = own.router
            return self._manager.pipeline
        host = self._hosts.select(exchange)
        if host.router is not self._router:
            self._drop_server()  # a connection pinned by NTLM or similar belongs to the previous listener
            self._router = host.router
        return host.manager().pipeline


class IngressHttp2Connection(RoutedHttp2Connection):
    """An ingress client's HTTP/2 connection."""

    def __init__(self, host: VirtualHost, channel: Channel) -> None:
        client = host.new_client(channel)
        self._hosts = _HostSelector(host, client)
        super().__init__(host.manager(), client, host.router)

    def _select_pipeline(self, exchange: Exchange) -> Pipeline:
        if self._hosts.own.hostnames is None:
            return self._manager.pipeline
        assert isinstance(exchange, RoutedExchange)
        host = self._hosts.select(exchange)
        exchange.router = host.router
        return host.manager().pipeline
