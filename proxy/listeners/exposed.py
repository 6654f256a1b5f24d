"""Exposed paths: requests for them reach the app without mTLS, and all other requests are rejected."""

import logging
import os
import socket
from typing import Any

from proxy.admission.service import AppService
from proxy.channels.socket_channel import SocketChannel
from proxy.clusters.local_app import LocalAppCluster
from proxy.config.configuration import Configuration
from proxy.errors import PortUnavailable
from proxy.filters.chain import build_pipeline
from proxy.filters.context import FilterContext
from proxy.http.client import ANONYMOUS
from proxy.http.manager import ConnectionManager
from proxy.http.options import HttpOptions
from proxy.listeners.socket_store import SocketStore
from proxy.net.acceptor import Acceptor
from proxy.net.channel import Channel
from proxy.net.tcp import TcpTransport
from proxy.router.app_client import AppClient
from proxy.router.h1_app import AppHttp1Connection
from proxy.router.h2_app import AppHttp2Connection
from raftstate.model.proxy.expose import CONNECTIONS_MAX, IDLE_S, ExposedPath
from raftstate.model.proxy.sidecar import SidecarSelf
from raftstate.model.values.address import host_port
lazy from proxy.net.namespace import NamespaceLink

log = logging.getLogger("lictor.proxy.exposed")

HEAD_TIMEOUT_S = 10.0


class _Listener:
    """One port, with the paths that are exposed there."""

    def __init__(
        self,
        sock: socket.socket,
        app_port: int,
        protocol: str,
        config: Configuration,
        service: AppService,
        namespace: NamespaceLink | None,
    ) -> None:
        self.target = app_port, protocol
        """The app's port and protocol for these paths."""
        self._paths: frozenset[str] = frozenset()
        self._config, self._service = config, service
        self.http = ConnectionManager(HttpOptions(), memory=service.memory)
        self._serve = AppHttp2Connection if protocol == "http2" else AppHttp1Connection
        self._app = LocalAppCluster(config, service.poller, service.tasks, app_port, namespace)
        self.configure()
        self.sock = sock
        self._acceptor = Acceptor(service.poller, sock, self._accept)
        self._acceptor.start()

    def _accept(self, fd: int, address: tuple[Any, ...]) -> None:
        if len(self.http.connections) >= CONNECTIONS_MAX:
            os.close(fd)
            return
        channel = SocketChannel()
        self._serve(
            self.http, AppClient(channel, self._service.traffic.requests_of(ANONYMOUS), ANONYMOUS, self._dial)
        )
        TcpTransport(self._service.poller, channel).accepted(fd, address)

    def configure(self) -> None:
        """Build the HTTP options and the pipeline from the current configuration."""
        me = self._config.self
        self.http.options = HttpOptions(
            service=me.service if me is not None else "",
            head_timeout_s=HEAD_TIMEOUT_S,
            idle_timeout_s=IDLE_S,
            response_timeout_s=self._service.request_timeout_s,
            dial_timeout_s=self._service.connect_timeout_s,
        )
        context = FilterContext(
            self.http.options.service, is_exposed=self._exposes, claim_headers=self._config.claim_headers
        )
        self.http.pipeline = build_pipeline(context)

    def _exposes(self, path: str) -> bool:
        return self._config.registered and path in self._paths

    async def _dial(self, peer: Channel) -> Channel:
        return await self._service.connect(self._app, self._service.traffic.connections_of(ANONYMOUS), peer)

    def expose(self, paths: frozenset[str]) -> None:
        """Expose these paths, and end the requests in flight for any others."""
        if paths != self._paths:
            self._paths = paths
            self.http.recheck({(ANONYMOUS.service, ANONYMOUS.instance)})

    def drain(self) -> None:
        """Stop accepting connections; requests in flight continue."""
        self._acceptor.close()
        self.http.drain()


class ExposedPaths:
    """The listeners of a sidecar for its exposed paths, by port."""

    def __init__(
        self,
        config: Configuration,
        service: AppService,
        sockets: SocketStore,
        *,
        shared: bool,
        namespace: NamespaceLink | None = None,
    ) -> None:
        """``shared``: whether other processes listen on the same ports."""
        self._config, self._service, self._shared = config, service, shared
        self._sockets, self._namespace = sockets, namespace
        self._listeners: dict[tuple[str, int], _Listener] = {}
        self._failed: set[tuple[str, int]] = set()

    def update(self) -> None:
        """Open and close listeners to match the configuration."""
        me = self._config.self
        paths_by_address: dict[tuple[str, int], list[ExposedPath]] = {}
        for item in me.exposed if me is not None else ():
            paths_by_address.setdefault((_host(me), item.listener_port), []).append(item)
        for address, listener in list(self._listeners.items()):
            if address not in paths_by_address or listener.target != _target(paths_by_address[address][0]):
                del self._listeners[address]
                listener.drain()
                self._service.tasks.spawn(listener.http.close())
        for address, paths in paths_by_address.items():
            if address in self._listeners or self._open(address, paths[0]):
                self._listeners[address].configure()
                self._listeners[address].expose(frozenset(path.path for path in paths))
        self._failed &= paths_by_address.keys()
        self._sockets.keep(
            "exposed", {host_port(*address): listener.sock for address, listener in self._listeners.items()}
        )

    def _open(self, address: tuple[str, int], path: ExposedPath) -> bool:
        try:
            sock = self._sockets.bind("exposed", host_port(*address), *address, shared=self._shared)
        except PortUnavailable as error:
            if address not in self._failed:
                log.warning("the exposed path %s is not served: %s", path.path, error)
                self._failed.add(address)
            return False
        self._failed.discard(address)
        self._listeners[address] = _Listener(sock, *_target(path), self._config, self._service, self._namespace)
        return True

    def retry(self) -> None:
        """Retry the ports that could not be bound. Called every 30 seconds."""
        if self._failed:
            self.update()

    def drain(self) -> None:
        """Stop accepting connections, and let requests in flight finish."""
        for listener in self._listeners.values():
            listener.drain()

    async def close(self) -> None:
        """Close everything immediately."""
        self.drain()
        for listener in self._listeners.values():
            await listener.http.close()
        self._listeners.clear()


def _host(me: SidecarSelf | None) -> str:
    return (me.listen_address or me.public_address) if me is not None else ""


def _target(path: ExposedPath) -> tuple[int, str]:
    return path.local_path_port, path.protocol.lower() or "http"
