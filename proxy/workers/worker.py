"""One worker process of a proxy, configured by the parent (:mod:`proxy.workers.supervisor`).

The parent starts it as ``python -m proxy.workers.worker FD``, where FD is the worker's end of a socketpair. The
worker exits when the other end is closed.
"""

import asyncio
import logging
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import suppress

import msgspec

from proxy.errors import ProxyError
from proxy.listeners.socket_store import SocketStore, stored_name
from proxy.logs.backlog import LogBacklog
from proxy.logs.formats import proxy_handler, use_json
from proxy.logs.serving_output import serving_output
from proxy.net.adoption import adopt_streams
from proxy.net.descriptors import raise_limit
from proxy.net.event_loop import SidecarLoop
from proxy.net.signals import APP_SIGNALS, CONTROL_SIGNALS, survive
from proxy.runtime.proxy import Proxy
from proxy.workers.ipc import (
    SOCKETS_MAX,
    AppEnded,
    Applied,
    Configure,
    Drain,
    Init,
    Intercept,
    Link,
    Logged,
    Observe,
    Observed,
    Reopen,
    Report,
    ReportRequest,
    Resolved,
    Started,
    ToWorker,
    UnknownKeys,
    UpstreamsUsed,
)
from raftstate.model.proxy.sidecar import SidecarUpdate
from raftstate.model.proxy.sidecar_changes import DeltaDecoder

log = logging.getLogger("lictor.proxy")


class Worker:
    """A sidecar on inherited sockets, controlled by the parent process."""

    def __init__(self, link: Link, init: Init) -> None:
        self._link = link
        self._proxy = Proxy(init.options, _socket_store(init))
        self._proxy.adopt(
            socket.socket(fileno=init.public_fd),
            {name: socket.socket(fileno=fd) for name, fd in init.upstream_fds.items()},
        )
        self._delta_decoder = DeltaDecoder()
        self._sockets_fd = init.sockets_fd

    async def run(self) -> None:
        """Serve until drained, or until the parent has ended. Raises :class:`ProxyError` for invalid messages."""
        proxy = self._proxy
        proxy.on_unknown_key(lambda: self._link.send(UnknownKeys(proxy.providers_to_refresh())))
        proxy.on_upstream_use(lambda names: self._link.send(UpstreamsUsed(tuple(names))))
        self._link.send(Started())
        first = await self._link.receive()
        if not isinstance(first, Configure):
            return
        # Apply it before the listeners open: the app's first call must not find an upstream without instances.
        await proxy.apply(self._delta_decoder.apply_delta(first.update))
        proxy.sockets.finish_startup()
        proxy_task = asyncio.ensure_future(proxy.run(_no_updates()))
        receive_task = asyncio.ensure_future(self._receive_messages())
        await asyncio.sleep(0)  # let the proxy start serving
        self._link.send(Applied(first.number, proxy.has_old_tls))
        try:
            await asyncio.wait({proxy_task, receive_task}, return_when=asyncio.FIRST_COMPLETED)
            if receive_task.done():
                receive_task.result()
        finally:
            await proxy.close()
            for task in (proxy_task, receive_task):
                task.cancel()
            await asyncio.gather(proxy_task, receive_task, return_exceptions=True)

    async def _receive_messages(self) -> None:
        while (message := await self._link.receive()) is not None:
            if isinstance(message, Configure):
                await self._proxy.apply(self._delta_decoder.apply_delta(message.update))
                self._link.send(Applied(message.number, self._proxy.has_old_tls))
            elif isinstance(message, Intercept):
                self._proxy.roles.transparent.listen(self._receive_sockets(), message.host_ports)
            elif isinstance(message, Resolved):
                await self._proxy.add_names(message.names)
                self._link.send(Applied(message.number, self._proxy.has_old_tls))
            elif isinstance(message, Drain):
                self._proxy.start_drain(message.timeout_s, app_runs=message.app_runs, replaced=message.replaced)
            elif isinstance(message, AppEnded):
                self._proxy.app_ended()
            elif isinstance(message, Reopen):
                self._proxy.reopen_log()
            elif isinstance(message, Observe):
                self._proxy.tap(message.taps, lambda call: self._link.send(Observed(call)))
            elif isinstance(message, ReportRequest):
                self._link.send(await self._report(message))

    def _receive_sockets(self) -> list[socket.socket]:
        with socket.fromfd(self._sockets_fd, socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
            return [socket.socket(fileno=fd) for fd in socket.recv_fds(channel, 1, SOCKETS_MAX)[1]]

    async def _report(self, request: ReportRequest) -> Report:
        proxy = self._proxy
        return Report(
            number=request.number,
            open_calls=await proxy.open_calls() if request.counts_calls else None,
            metrics=proxy.metrics.snapshot(),
            live_calls=proxy.live_calls(),
            ready=proxy.ready,
            has_old_tls=proxy.has_old_tls,
            clusters=proxy.upstreams.describe(),
            sessions=proxy.sessions(),
            demands=proxy.take_demands(),
            breakdown=proxy.take_breakdown(),
            **msgspec.structs.asdict(proxy.report()),
        )


def _socket_store(init: Init) -> SocketStore:
    """Return a store whose sockets the parent keeps for this worker's successor."""
    parents_names = {stored_name("upstream", name) for name in init.upstream_fds}

    def notify(name: str, sock: socket.socket | None = None) -> None:
        if name in parents_names:
            return
        with socket.fromfd(init.sockets_fd, socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
            with suppress(ConnectionError):  # the parent has ended
                socket.send_fds(channel, [name.encode()], [] if sock is None else [sock.fileno()])

    store = SocketStore({name: socket.socket(fileno=fd) for name, fd in init.own_fds.items()}, notify, notify)
    store.inherited = False  # the parent decides when the configuration is complete
    return store


async def _no_updates() -> AsyncIterator[SidecarUpdate]:
    """Yield nothing: updates arrive through :meth:`Worker._receive_messages`, which acknowledges each."""
    await asyncio.Event().wait()
    yield SidecarUpdate(version=0)


async def _main(descriptor: int) -> None:
    # A signal from the terminal or service manager reaches all processes, but only the parent decides how to end.
    survive(CONTROL_SIGNALS | APP_SIGNALS)
    reader, writer = await adopt_streams(socket.socket(fileno=descriptor))
    link = Link(reader, writer, ToWorker)
    init = await link.receive()
    if isinstance(init, Init):
        if init.log_json:
            use_json()
        label = f"worker {init.options.worker}: "
        logging.basicConfig(level=init.log_level, handlers=[proxy_handler(lambda: label)])
        if init.forward_log:
            backlog = LogBacklog()
            backlog.on_pending(lambda: link.send(Logged(backlog.drain())))
            backlog.install()
        await Worker(link, init).run()
        await link.flush()


@serving_output()
def main() -> int:
    """Run one worker until it exits."""
    raise_limit()
    try:
        with asyncio.Runner(loop_factory=SidecarLoop) as runner:
            runner.run(_main(int(sys.argv[1])))
    except ProxyError as error:
        log.error("%s", error)  # noqa: TRY400 - a traceback would add nothing
        return 1
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
