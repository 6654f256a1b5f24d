"""The listening sockets of a worker group: for each port, one per worker (SO_REUSEPORT).

The parent keeps all of them open, so that connections queued for a worker that died are served by its replacement.
That includes the ports that workers open when they are configured, such as a gateway's, so a reload passes those on.
"""

import socket
from collections.abc import Sequence
from urllib.parse import unquote

from proxy.errors import PortUnavailable
from proxy.listeners.socket_store import WORKER_KIND, SocketStore, shared_names, stored_name
from proxy.listeners.sockets import FIRST_PUBLIC_PORT, FIRST_UPSTREAM_PORT
from proxy.listeners.standby import unless_standby
from proxy.roles.options import SidecarOptions
from raftstate.model.proxy.sidecar import SidecarUpstream
from raftstate.model.values.address import LOOPBACK


class WorkerSockets:
    """The sockets that the parent binds and its workers inherit."""

    def __init__(self, store: SocketStore, workers: int) -> None:
        self.mesh: list[socket.socket] = []
        self.upstreams: dict[str, list[socket.socket]] = {}
        self._store, self._workers = store, workers
        self._kinds = [f"{WORKER_KIND} {worker}" for worker in range(workers)]
        self._is_closed = False

    def bind(self, options: SidecarOptions) -> None:
        """Bind the mesh port and the upstreams' ports. Raises :class:`PortUnavailable`."""
        store, count = self._store, self._workers
        for kind in self._kinds:
            store.keep(kind, store.take_all(kind))
        self.mesh = store.bind_shared(
            "public", "", options.public_host, options.public_port, FIRST_PUBLIC_PORT, count
        )
        for name, host, port in options.upstreams:
            if name in self.upstreams:
                raise PortUnavailable(f"upstream {name} is specified twice")
            with unless_standby(port, options.standby_ports):
                self.upstreams[name] = store.bind_shared(
                    "upstream", name, host or LOOPBACK, port, FIRST_UPSTREAM_PORT, count
                )
        self._store_sockets()

    def descriptors(self, worker: int) -> tuple[int, dict[str, int]]:
        """Return one worker's mesh port descriptor, and its upstream descriptors by name."""
        return self.mesh[worker].fileno(), {name: socks[worker].fileno() for name, socks in self.upstreams.items()}

    def own_descriptors(self, worker: int) -> dict[str, int]:
        """Return the sockets that a worker's predecessor has bound, by the names in its own store."""
        return {stored_name(name): sock.fileno() for name, sock in self._store.current(self._kinds[worker]).items()}

    def hold(self, worker: int, stored: str, sock: socket.socket | None) -> None:
        """Keep a copy of a socket that a worker has bound. None means that it has closed the one of that name."""
        held = dict(self._store.current(self._kinds[worker]))
        name = unquote(stored)
        if (previous := held.pop(name, None)) is not None:
            previous.close()
        if sock is not None and self._is_closed:
            sock.close()
        elif sock is not None:
            held[name] = sock
        self._store.keep(self._kinds[worker], held)

    def close_unused(self, upstreams: Sequence[SidecarUpstream]) -> None:
        """Close the sockets of upstreams that were removed or have moved. Workers bind new addresses themselves."""
        ports = {upstream.name: upstream.bind_port for upstream in upstreams}
        for name, socks in list(self.upstreams.items()):
            if name not in ports or ports[name] not in (0, socks[0].getsockname()[1]):
                for sock in self.upstreams.pop(name):
                    sock.close()
        self._store_sockets()

    def _store_sockets(self) -> None:
        """Keep the sockets for the process that replaces this one."""
        self._store.keep("public", shared_names("", self.mesh))
        upstreams: dict[str, socket.socket] = {}
        for name, socks in self.upstreams.items():
            upstreams |= shared_names(name, socks)
        self._store.keep("upstream", upstreams)

    def close(self) -> None:
        """Close all sockets. Idempotent."""
        self._is_closed = True
        held = (self._store.current(kind).values() for kind in self._kinds)
        for socks in (self.mesh, *self.upstreams.values(), *held):
            for sock in socks:
                sock.close()
        self.upstreams = {}
