"""The app's network namespace, as the sidecar's main process sees it."""

import asyncio
import logging
import socket
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress

from proxy.listeners.intercepted import InterceptedSockets
from proxy.net.namespace import NamespaceLink
from proxy.transparent.errors import NamespaceError
from proxy.transparent.keeper_process import KeeperProcess
from proxy.transparent.network import OUTBOUND_PORT
from proxy.transparent.private import PrivateNamespaces
from proxy.transparent.settings import NamespaceSettings
from proxy.transparent.udp_relay import UdpRelay
from raftstate.model.proxy.transparent import NOT_ATTACHED
from raftstate.model.values.address import LOOPBACK, host_port

log = logging.getLogger("lictor.proxy")

CONTROL_SOCKET = "namespace"
"""The name under which the control socket is handed to a successor."""


class AppNamespace:
    """Gives the proxy the namespace's listeners, and new ones after each restart of a container."""

    def __init__(self, settings: NamespaceSettings, inherited: socket.socket | None, names: tuple[str, str]) -> None:
        """Start a keeper, or use the control socket ``inherited`` from a predecessor. Raises UserFacingError.

        ``names``: the service and the instance ID.
        """
        self.settings = settings
        self._keeper: KeeperProcess | None = None
        self.private: PrivateNamespaces | None = None
        """The namespaces of the app, if this process starts it."""
        if inherited is None:
            self._keeper = KeeperProcess(settings, names)
            inherited = self._keeper.control
            if settings.is_private:
                self.private = PrivateNamespaces(self._keeper.pid)
        self.control = inherited
        self.link = NamespaceLink(self.control.fileno())
        self.keeper_exited = asyncio.Event()
        self._intercept: Callable[[InterceptedSockets], None] | None = None
        self._relays: list[UdpRelay] = []
        self._attached = asyncio.Event()
        self.link.on_change(self._update)
        asyncio.get_running_loop().add_reader(self.control, self._on_keeper_exit)

    @property
    def error(self) -> str:
        """Why the app cannot be reached; empty if it can."""
        if self.link.attached:
            return ""
        if self.settings.container:
            return f"{NOT_ATTACHED}container {self.settings.container}; is it running?"
        return f"{NOT_ATTACHED}the app's network namespace {self.settings.netns}".rstrip()

    def serve(self, intercept: Callable[[InterceptedSockets], None]) -> None:
        """Pass the listeners to ``intercept`` now, and whenever they change."""
        self._intercept = intercept
        self._update()

    async def reserve(self, addresses: Iterable[tuple[str, int]]) -> None:
        """Listen on the ports of declared upstreams before the app starts. Raises UserFacingError."""
        await self._attached.wait()
        for host, port in addresses:
            try:
                self.link.listen(socket.SOCK_STREAM, host, port, worker=0).close()
            except OSError as error:
                raise NamespaceError(
                    f"cannot listen on {host_port(host, port)} for the app: {error.strerror}"
                ) from None

    def _update(self) -> None:
        if self.link.attached:
            self._attached.set()
        if self._intercept is None:
            return
        self._close_relays()
        if not self.link.attached:
            self._intercept(InterceptedSockets())
            return
        try:
            with ExitStack() as cleanup:  # the proxy duplicates the sockets

                def listen(kind: int, *ports: int) -> list[socket.socket]:
                    return [cleanup.enter_context(sock) for port in ports for sock in self._listen(kind, port)]

                passed = self.settings.pass_tcp
                dns_port = self.settings.dns_port
                listeners = listen(socket.SOCK_STREAM, OUTBOUND_PORT, *passed)
                listeners += map(cleanup.enter_context, self._packet_sockets())
                dns = listen(socket.SOCK_DGRAM, dns_port) + listen(socket.SOCK_STREAM, dns_port)
                self._intercept(InterceptedSockets(listeners=listeners, dns=dns, host_ports=frozenset(passed)))
            for port in self.settings.pass_udp:
                self._relays += map(UdpRelay, self._listen(socket.SOCK_DGRAM, port))
        except OSError as error:
            log.warning("cannot listen in the app's network namespace: %s", error.strerror)

    def _packet_sockets(self) -> list[socket.socket]:
        sockets = self.link.packet_sockets()
        if self.settings.is_private and not sockets:
            log.warning(
                "connections are accepted before their destination is checked, and dropped UDP is not counted: the "
                "kernel lacks one of the modules nft_tproxy, nft_socket, nft_log and nfnetlink_log"
            )
        return sockets

    def _listen(self, kind: int, port: int) -> list[socket.socket]:
        sockets = [self.link.listen(kind, LOOPBACK, port)]
        with suppress(OSError):  # IPv6 may be disabled
            sockets.append(self.link.listen(kind, "::1", port))
        return sockets

    def _close_relays(self) -> None:
        while self._relays:
            self._relays.pop().close()

    def _on_keeper_exit(self) -> None:
        asyncio.get_running_loop().remove_reader(self.control)
        self.keeper_exited.set()

    def hand_over(self) -> None:
        """Leave the listeners to the process that has replaced this one."""
        self._intercept = None
        self._close_relays()

    def kill_app(self) -> None:
        """If this process started the app, kill every process in its namespaces, including the keeper."""
        if self.private is not None:
            self.private.kill_processes()

    def close(self, *, replaced: bool) -> None:
        """Release the namespace. Unless this process was ``replaced``, wait until the keeper has exited."""
        self.hand_over()
        self.kill_app()
        self.link.close()
        asyncio.get_running_loop().remove_reader(self.control)
        self.control.close()
        if self._keeper is not None and not replaced:
            self._keeper.stop()
