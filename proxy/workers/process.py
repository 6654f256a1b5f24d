"""The parent's handle on one worker process: startup, messages and exit."""

import asyncio
import logging
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from proxy.errors import ProxyError
from proxy.listeners.socket_store import NAME_MAX
from proxy.listeners.transparent import OnUse
from proxy.logs.backlog import printed
from proxy.logs.formats import uses_json
from proxy.net.adoption import adopt_streams
from proxy.roles.options import SidecarOptions
from proxy.telemetry.metrics import Snapshot
from proxy.telemetry.tap import OnCall
from proxy.workers.ipc import (
    Applied,
    FromWorker,
    Init,
    Intercept,
    Link,
    Logged,
    Observed,
    Report,
    Started,
    UnknownKeys,
    UpstreamsUsed,
)
from proxy.workers.sockets import WorkerSockets
from raftstate.model.proxy.breakdown import BreakdownRow, merged_rows
from raftstate.model.proxy.request_limits import Demand, merge_demands

log = logging.getLogger("lictor.proxy")

_ROOT = str(Path(__file__).resolve().parents[2])
"""Import path of this package for the worker, whatever its working directory."""


class WorkerProcess:
    """A worker process, and the link over which it is configured and reports."""

    def __init__(self, index: int, process: subprocess.Popen[bytes], link: Link, sockets: socket.socket) -> None:
        self._sockets = sockets
        self.index = index
        self.process = process
        self.link = link
        self.applied_sequence = -1
        """The number of the last update that the worker has applied; -1 before the first."""
        self.changed = asyncio.Event()
        """Set when ``applied_sequence`` grows, or the worker has ended."""
        self.exited = False
        self.has_old_tls = False
        self.report = Report(0, Snapshot())
        self.reports: dict[int, asyncio.Future[Report]] = {}
        """Pending report requests, by number."""
        self.demands: tuple[Demand, ...] = ()
        """The worker's request rates for shared rate limits, until they are reported to the agent."""
        self.breakdown: tuple[BreakdownRow, ...] = ()
        """Its outbound calls, likewise."""
        self.on_call: OnCall = lambda call: None
        """Called with the calls that a tap matches."""
        self.on_unknown_keys: Callable[[Sequence[str]], None] = lambda providers: None
        """Called with the JWT providers whose JWKS lacked a token's key."""
        self.on_upstream_use: OnUse = lambda names: None

    @classmethod
    async def start(cls, index: int, listening: WorkerSockets, options: SidecarOptions) -> WorkerProcess:
        """Start a process that serves on its share of the listening sockets. Raises OSError."""
        public_fd, upstream_fds = listening.descriptors(index)
        own_fds = listening.own_descriptors(index)
        listening_fds = (public_fd, *upstream_fds.values(), *own_fds.values())
        parent_sock, worker_sock = socket.socketpair()
        sockets, worker_sockets = socket.socketpair(type=socket.SOCK_DGRAM)
        sockets.setblocking(False)
        sockets_fd = worker_sockets.fileno()
        path = os.environ.get("PYTHONPATH")
        namespace_fds = [options.namespace_fd] if options.namespace_fd >= 0 else []
        try:
            process = subprocess.Popen(  # noqa: ASYNC220 - blocks for milliseconds, once per worker
                [sys.executable, "-PXlictor", "-m", "proxy.workers.worker", str(worker_sock.fileno())],
                stdin=subprocess.DEVNULL,
                pass_fds=(worker_sock.fileno(), sockets_fd, *namespace_fds, *listening_fds),
                env={**os.environ, "PYTHONPATH": _ROOT + (os.pathsep + path if path else "")},
            )
        finally:
            worker_sock.close()
            worker_sockets.close()
        reader, writer = await adopt_streams(parent_sock)
        worker = cls(index, process, Link(reader, writer, FromWorker), sockets)
        asyncio.get_running_loop().add_reader(sockets, worker._pass_socket_to, listening)
        worker_options, log_level = (
            replace(options, shared=True, worker=index),
            logging.getLogger().getEffectiveLevel(),
        )
        worker.link.send(
            Init(
                public_fd,
                upstream_fds,
                worker_options,
                log_level,
                forward_log=True,
                sockets_fd=sockets_fd,
                log_json=uses_json(),
                own_fds=own_fds,
            )
        )
        return worker

    def _pass_socket_to(self, listening: WorkerSockets) -> None:
        """Receive the worker's notice that it has opened or closed a listening socket."""
        with suppress(BlockingIOError, ConnectionError):
            name, descriptors, _, _ = socket.recv_fds(self._sockets, NAME_MAX * 2, 1)
            listening.hold(self.index, name.decode(), socket.socket(fileno=descriptors[0]) if descriptors else None)

    def listen(self, listeners: Sequence[socket.socket], host_ports: frozenset[int]) -> None:
        """Pass the listeners of transparent mode to the worker."""
        try:
            socket.send_fds(self._sockets, [b"."], [sock.fileno() for sock in listeners])
        except OSError as error:
            log.warning("replacing worker %d: cannot pass sockets to it: %s", self.index, error)
            self.process.kill()
        else:
            self.link.send(Intercept(host_ports))

    async def receive_messages(self) -> None:
        """Receive the worker's messages until it ends."""
        try:
            while (message := await self.link.receive()) is not None:
                self._on_message(message)
        except ProxyError as error:
            log.warning("replacing worker %d: %s", self.index, error)

    async def wait_started(self) -> None:
        """Wait until the process runs, or has ended. Call before :meth:`receive_messages`."""
        try:
            await self.link.receive()
        except ProxyError as error:
            log.warning("worker %d failed to start: %s", self.index, error)

    def _on_message(self, message: FromWorker) -> None:
        if isinstance(message, Started):
            return
        if isinstance(message, Applied):
            self.applied_sequence = max(self.applied_sequence, message.number)
            self.has_old_tls = message.has_old_tls
            self.changed.set()
            return
        if isinstance(message, Observed):
            self.on_call(message.call)
            return
        if isinstance(message, Logged):
            for line in message.lines:
                printed.log(line.level, "worker %d: %s", self.index, line.text)
            return
        if isinstance(message, UnknownKeys):
            self.on_unknown_keys(message.providers)
            return
        if isinstance(message, UpstreamsUsed):
            self.on_upstream_use(message.names)
            return
        self.report = message
        self.has_old_tls = message.has_old_tls
        self.demands = merge_demands(self.demands, message.demands)
        self.breakdown = merged_rows((*self.breakdown, *message.breakdown))
        waiter = self.reports.pop(message.number, None)
        if waiter is not None and not waiter.done():
            waiter.set_result(message)

    def disconnect(self) -> None:
        """Close the link, and wake everything that waits for the worker's messages."""
        self.exited = True
        self.changed.set()
        for waiter in self.reports.values():
            waiter.cancel()
        self.reports.clear()
        self.link.close()
        if self._sockets.fileno() >= 0:
            asyncio.get_running_loop().remove_reader(self._sockets)
        self._sockets.close()

    async def wait_applied(self, number: int) -> None:
        """Wait until the worker has applied an update, or has ended."""
        while self.applied_sequence < number and not self.exited:
            self.changed.clear()
            await self.changed.wait()

    async def end(self, grace_s: float) -> None:
        """Wait for the process to exit; kill it after ``grace_s``."""
        if grace_s:
            try:
                await asyncio.to_thread(self.process.wait, grace_s)
                return
            except subprocess.TimeoutExpired, asyncio.CancelledError:
                pass  # killed below
        self.process.kill()
        self.process.wait()
