# mypy: disable-error-code="explicit-override"
"""An ingress TCP connection whose app learns the client's address from a PROXY protocol header."""

from typing import Any

from proxy.listeners.preread import AcceptedSocket
from proxy.net.proxy_protocol import header_v1, header_v2
from proxy.router.tcp import AppConnection, TcpCalls


class ProxiedConnection(AppConnection):
    """Sends the header at once, without waiting for data from the client, because the app may speak first."""

    def __init__(self, calls: TcpCalls, version: str, accepted: AcceptedSocket) -> None:
        """``version``: ``v1`` or ``v2``."""
        self._source = (str(accepted.address[0]), int(accepted.address[1]))
        self._destination = accepted.local_address()
        self._version = version
        self._server_name = accepted.server_name
        super().__init__(calls)

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        self.call.write(self._header(transport.get_extra_info("ssl_object")))

    def _header(self, tls: Any) -> bytes:
        if self._version == "v1":
            return header_v1(self._source, self._destination)
        if tls is None:
            return header_v2(self._source, self._destination, self._server_name)
        return header_v2(self._source, self._destination, tls.server_name, tls.selected_alpn_protocol() or "")
