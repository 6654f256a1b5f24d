"""The ports of declared upstreams, for an app that has its own network namespace."""

import socket
from collections.abc import Mapping
from typing import override

from proxy.errors import PortUnavailable
from proxy.listeners.socket_store import SocketStore
from proxy.net.namespace import NamespaceLink
from raftstate.model.values.address import host_port


class NamespaceSockets(SocketStore):
    """Listening sockets inside the namespace. The keeper holds them across a reload, so none is handed over."""

    def __init__(self, link: NamespaceLink, worker: int) -> None:
        super().__init__()
        self._link, self._worker = link, worker
        self._addresses: set[tuple[str, int]] = set()
        link.on_change(self._addresses.clear)

    @override
    def bind(
        self, kind: str, name: str, host: str, port: int, first_free_from: int = 0, *, shared: bool = False
    ) -> socket.socket:
        """Return this worker's socket at an address. Raises :class:`PortUnavailable`."""
        if not port:
            raise PortUnavailable("it was added without a port: set LocalBindPort, or reload the sidecar")
        try:
            sock = self._link.listen(socket.SOCK_STREAM, host, port, self._worker)
        except OSError as error:
            where = f"{host_port(host, port)} in the app's namespace"
            raise PortUnavailable(f"cannot listen on {where}: {error.strerror}") from error
        self._addresses.add(sock.getsockname()[:2])
        return sock

    @override
    def keep(self, kind: str, sockets: Mapping[str, socket.socket]) -> None:
        """Have the keeper close the sockets that are no longer among these."""
        for address in self._addresses - {sock.getsockname()[:2] for sock in sockets.values()}:
            self._addresses.remove(address)
            self._link.unlisten(socket.SOCK_STREAM, *address, self._worker)
