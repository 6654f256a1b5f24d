"""The namespace keeper: ``python -m proxy.transparent.keeper FD SETTINGS [SERVICE ID]``.

FD is its end of the control socket. SERVICE and ID are for `proxy.transparent.running`.

It sets up the app's network namespace, and serves sockets from inside. Its first message on the control socket is
``[error]``, where the error is empty on success. It exits when the sidecar does.

A process cannot leave a user namespace. So for a container, the keeper stays outside, and forks a child for each
start of the container.
"""

import errno
import json
import os
import select
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn

from proxy.logs.console import print_status
from proxy.net import namespace
from proxy.net.signals import APP_SIGNALS, CONTROL_SIGNALS, survive
from proxy.redirect import nft
from proxy.transparent import linux, network, private, targets
from proxy.transparent.errors import NamespaceError
from proxy.transparent.processes import watch_exit
from proxy.transparent.settings import NamespaceSettings
from proxy.transparent.socket_server import SocketServer
from raftstate.backoff import Backoff
from raftstate.user_errors import UserFacingError

RETRY_MIN_S = 0.1
RETRY_MAX_S = 2.0


def _listen(control: socket.socket, settings: NamespaceSettings, intercepted: network.Intercepted) -> SocketServer:
    """Bind the sidecar's ports, so that the app's first connections wait for it. Raises UserFacingError."""
    tproxy_ports = (network.OUTBOUND_PORT, settings.dns_port) if intercepted.uses_tproxy else ()
    server = SocketServer(control, tproxy_ports, intercepted.packet_sockets)
    for kind, port in settings.ports():
        try:
            server.listen(kind, "127.0.0.1", port)
        except OSError as error:
            hint = "; does it have a sidecar already?" if error.errno == errno.EADDRINUSE else ""
            raise NamespaceError(
                f"cannot listen on port {port} in the app's namespace: {error.strerror}{hint}"
            ) from None
    return server


def keep_private(control: socket.socket, settings: NamespaceSettings) -> None:
    """Create namespaces for an app. When the process that starts the app exits, kill everything in them."""
    parent = watch_exit(os.getppid())
    server = _listen(control, settings, private.create(settings.pass_tcp, settings.address))
    try:
        namespace.send(control, [""])
        server.serve(until_readable=parent)
    finally:
        private.PrivateNamespaces(os.getpid()).kill_processes()


class Follower:
    """Attaches to a target's namespace, and again whenever the target has a new one."""

    def __init__(self, control: socket.socket, settings: NamespaceSettings) -> None:
        self._control = control
        self._settings = settings
        self._target: targets.Target = (
            targets.Container(settings.container) if settings.container else targets.NamespacePath(settings.netns)
        )
        self._started = False
        self._status = ""

    def run(self) -> None:
        """Follow the target until the sidecar exits. Raises UserFacingError if the first attempt fails."""
        backoff = Backoff(RETRY_MIN_S, RETRY_MAX_S, factor=1.3, jitter=0.0)
        while True:
            try:
                if (descriptor := self._target.open()) is None:
                    self._report(f"Waiting for {self._target.name}, which is not running")
                else:
                    self._attach(descriptor)
                    backoff.reset()
            except UserFacingError as error:
                if not self._started:
                    raise
                self._report(f"Waiting for {self._target.name}: {error}")
            if self._sidecar_exits(within_s=backoff.next_s()):
                return

    def _attach(self, descriptor: int) -> None:
        """Serve from a child process until the namespace is gone. Raises UserFacingError."""
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        if (child := os.fork()) == 0:
            self._serve_inside(descriptor, lambda *message: namespace.send(theirs, message))
        os.close(descriptor)
        theirs.close()
        try:
            with ours:
                error, interfaces = namespace.receive(ours)[0] or ("the namespace keeper was killed", [])
            if error:
                raise NamespaceError(error)
            warning = (
                f". Warning: its traffic through {', '.join(interfaces)} is now blocked, including published ports. "
                "A process with CAP_NET_RAW or CAP_NET_ADMIN can still bypass the sidecar: prefer --network none"
            )
            self._report(f"Attached to {self._target.name}{warning if interfaces else ''}")
        finally:
            os.waitpid(child, 0)
        self._status = ""

    def _serve_inside(self, descriptor: int, report: Callable[[str, list[str]], None]) -> NoReturn:
        try:
            ipv6 = network.has_ipv6_route()
            targets.enter(descriptor, self._target.name)
            linux.die_with_parent()
            network.enable_loopback()
            # First, because a second sidecar must not touch the rules.
            server = _listen(self._control, self._settings, network.Intercepted())
            network.redirect()
            network.add_routes(ipv6=ipv6)
            report("", network.other_interfaces())
            server.serve(while_true=lambda: self._target.is_current(descriptor))
        except (UserFacingError, OSError) as error:
            report(f"cannot attach to {self._target.name}: {error}", [])
        finally:
            os._exit(0)

    def _report(self, status: str) -> None:
        if status != self._status:
            self._status = status
            with suppress(OSError):
                print_status(status)
        if not self._started:
            self._started = True
            namespace.send(self._control, [""])

    def _sidecar_exits(self, within_s: float) -> bool:
        poll = select.poll()
        poll.register(self._control, select.POLLHUP)
        return bool(poll.poll(within_s * 1000))


def main() -> int:
    """Run until the sidecar exits."""
    # Signals from the terminal or the service manager reach all processes, but only the sidecar decides how to end.
    survive(CONTROL_SIGNALS | APP_SIGNALS)
    control = socket.socket(fileno=int(sys.argv[1]))
    settings = NamespaceSettings(**json.loads(sys.argv[2]))
    with suppress(ConnectionError):  # the sidecar has exited
        try:
            nft.find()
            if settings.is_private:
                keep_private(control, settings)
            else:
                Follower(control, settings).run()
        except UserFacingError as error:
            namespace.send(control, [str(error)[:600]])
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
