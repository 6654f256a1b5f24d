"""A proxy made of several worker processes, for hosts with cores to spare.

The parent follows the configuration stream, serves the admin endpoint and supervises the workers, which carry the
traffic. Limits, connections and ejections are per worker.
"""

import asyncio
import logging
import socket
import time
from collections.abc import AsyncIterator, Callable, Sequence

import msgspec

from proxy.config.configuration import Configuration
from proxy.config.stream import apply_updates_until
from proxy.errors import PortUnavailable, ProxyError
from proxy.listeners.intercepted import InterceptedSockets
from proxy.listeners.socket_store import SocketStore
from proxy.listeners.transparent import OnUse
from proxy.net.jobs import ProxyJob
from proxy.net.tasks import Tasks
from proxy.roles.options import BoundPorts, SidecarOptions, bind_admin
from proxy.roles.report import ProxyReport
from proxy.runtime.interception import Interception, QueryAgent
from proxy.telemetry.tap import OnCall
from proxy.workers.ipc import AppEnded, Configure, Drain, Observe, Reopen, Resolved
from proxy.workers.pool import START_TIMEOUT_S, WorkerPool
from proxy.workers.process import WorkerProcess
from proxy.workers.reports import WorkerReports
from proxy.workers.sockets import WorkerSockets
from raftstate.model.proxy.breakdown import BreakdownRow
from raftstate.model.proxy.draining import OpenCalls
from raftstate.model.proxy.request_limits import Demand
from raftstate.model.proxy.sidecar import SidecarUpdate
from raftstate.model.proxy.sidecar_changes import DeltaEncoder
from raftstate.model.proxy.traffic import Tap
lazy from proxy.telemetry.admin import AdminServer

log = logging.getLogger("lictor.proxy")

MAX_WORKERS = 64
APPLY_TIMEOUT_S = 5.0
"""A worker that does not apply an update in this time is replaced, because it may admit calls that are now denied."""


class WorkerGroup:
    """A proxy of ``workers`` processes, with the interface of :class:`~proxy.runtime.proxy.Proxy`."""

    def __init__(self, options: SidecarOptions, workers: int, sockets: SocketStore | None = None) -> None:
        """``sockets``: the listening sockets inherited from the previous process, and passed on to the next."""
        if not 1 <= workers <= MAX_WORKERS:
            raise ProxyError(f"workers must be from 1 to {MAX_WORKERS}, not {workers}")
        self.sockets = sockets or SocketStore()
        self.config = Configuration()
        self._options = options
        self._tasks = Tasks("sidecar parent")
        self.jobs = self._tasks.jobs
        self._worker_sockets = WorkerSockets(self.sockets, workers)
        self.pool = WorkerPool(workers, options, self._worker_sockets, self._tasks)
        self.reports = WorkerReports(self.pool, self.jobs)
        self._interception = Interception(
            self.config, self.sockets, self._listen, self._share_names, binds=not options.intercepted
        )
        self._on_upstream_use: OnUse = lambda names: None
        self._admin: AdminServer | None = None
        self._full_config = SidecarUpdate(version=0)
        """All sections as last received, for workers that start later."""
        self._delta_encoder = DeltaEncoder()
        self._sequence = 0
        """Sequence number of the last update that was sent to the workers."""
        self._configured = asyncio.Event()
        """Set once there is a configuration to start workers with."""
        self._taps: tuple[Tap, ...] = ()
        self._on_call: OnCall = lambda call: None
        self._providers_to_refresh: set[str] = set()
        self._on_unknown_key: Callable[[], None] = lambda: None
        self._running = False
        self._closed = asyncio.Event()
        self._drain_task: asyncio.Task[None] | None = None

    # Startup

    async def bind(self) -> BoundPorts:
        """Bind all listening sockets and start the workers; nothing is accepted yet.

        Raises :class:`PortUnavailable`.
        """
        sockets = self._worker_sockets
        try:
            sockets.bind(self._options)
            self._admin = bind_admin(self._options, self, self.sockets)
        except PortUnavailable:
            await self.close()
            raise
        await self.pool.prestart()
        return BoundPorts(
            public_port=sockets.mesh[0].getsockname()[1],
            upstreams={name: socks[0].getsockname()[1] for name, socks in sockets.upstreams.items()},
            admin_port=self._admin.port if self._admin else 0,
        )

    async def run(self, updates: AsyncIterator[SidecarUpdate]) -> None:
        """Serve and apply ``updates`` until cancelled or drained. Raises :class:`ProxyError` if not bound."""
        if not self._worker_sockets.mesh:
            raise ProxyError("bind the sidecar's ports before it runs")
        if self._admin is not None:
            await self._admin.start()
        self._running = True
        self._tasks.spawn(self._supervise())
        try:
            await apply_updates_until(self._closed, updates, self.apply, self._tasks, log)
        finally:
            self._running = False

    async def _supervise(self) -> None:
        await self._configured.wait()
        self.pool.supervise(self._configure, self.reports.retain)
        await self.jobs.run(ProxyJob.WORKER_REPORTS, self.reports.poll)

    def _configure(self, worker: WorkerProcess) -> None:
        """Bring a new worker up to date."""
        worker.link.send(Configure(self._sequence, self._full_config))
        self._attach_observers(worker)
        worker.on_upstream_use = self._on_upstream_use
        if (sockets := self._interception.sockets).listeners:
            worker.link.send(Resolved(self._sequence, self._interception.names.by_address))
            worker.listen(sockets.listeners, sockets.host_ports)

    # Transparent mode

    def intercept(self, sockets: InterceptedSockets) -> None:
        """Serve the app's redirected traffic, like :meth:`Proxy.intercept`. All workers accept on each listener."""
        self._interception.intercept(sockets)

    def resolve_with(self, query_agent: QueryAgent) -> None:
        """Register how the app's resolver asks the agent under the sidecar's ACL token."""
        self._interception.query_agent = query_agent

    def on_upstream_use(self, call: OnUse) -> None:
        """Register a callback like :meth:`Proxy.on_upstream_use`, before :meth:`run`."""
        self._on_upstream_use = call

    def _listen(self, listeners: Sequence[socket.socket], host_ports: frozenset[int]) -> None:
        for worker in self.pool.workers.values():
            worker.listen(listeners, host_ports)

    async def _share_names(self, names: dict[bytes, tuple[str, ...]]) -> None:
        self._sequence += 1
        self.pool.broadcast(Resolved(self._sequence, names))
        await self._await_applied(self._sequence)

    # Configuration

    async def apply(self, update: SidecarUpdate) -> None:
        """Apply one update; return when every worker has applied it."""
        # Heartbeats advance the session ticket secret too, so that an idle proxy does not keep an old one.
        self._options.ticket_secret.advance(time.time())
        is_first = not self._configured.is_set()
        sections = {name: value for name in update.__struct_fields__ if (value := getattr(update, name)) is not None}
        self._full_config = msgspec.structs.replace(self._full_config, **sections)
        self.config.apply(update)
        self._interception.update()
        if len(sections) == 1 and not is_first:
            return  # a heartbeat
        self._sequence += 1
        if update.upstreams is not None:
            self._worker_sockets.close_unused(update.upstreams)
        self.pool.broadcast(Configure(self._sequence, self._delta_encoder.encode_delta(update)))
        if not is_first:
            await self._await_applied(self._sequence)
        elif not self.sockets.inherited or (self.config.ready and self.config.upstreams_known):
            self._configured.set()
            await self._await_ready()

    async def _await_applied(self, number: int) -> None:
        workers = self.pool.serving
        try:
            async with asyncio.timeout(APPLY_TIMEOUT_S):
                for worker in workers:
                    await worker.wait_applied(number)
        except TimeoutError:
            for worker in workers:
                if worker.applied_sequence < number:
                    log.warning("worker %d did not apply an update in time; replacing it", worker.index)
                    worker.process.kill()

    async def _await_ready(self) -> None:
        try:
            async with asyncio.timeout(START_TIMEOUT_S):
                while not self.ready:  # noqa: ASYNC110 - once, at startup
                    await asyncio.sleep(0.01)
        except TimeoutError:
            log.warning("not all workers have started yet; continuing with those that have")

    # Shutdown

    @property
    def draining(self) -> bool:
        """Whether the proxy is draining or closed."""
        return self.pool.stopping

    def start_drain(self, timeout_s: float, *, replaced: bool = False) -> None:
        """Run :meth:`drain` in the background; :meth:`run` returns when it has finished."""
        self._drain_task = asyncio.create_task(self.drain(timeout_s, replaced=replaced))

    async def drain(self, timeout_s: float, *, app_runs: bool = False, replaced: bool = False) -> None:
        """Drain every worker, like :meth:`Proxy.drain`."""
        self.pool.stopping = True
        log.info("draining: calls in flight have %g s to finish", timeout_s)
        self.pool.broadcast(Drain(timeout_s, app_runs, replaced))
        self._worker_sockets.close()
        self._interception.stop(replaced=replaced)
        if replaced and self._admin is not None:
            await self._admin.close()
        await self.pool.wait(timeout_s)
        await self.close()

    def app_ended(self) -> None:
        """Record that the app makes no more calls, so that a drain can close the local listeners."""
        self.pool.broadcast(AppEnded())

    async def close(self) -> None:
        """Close everything immediately. Idempotent."""
        self.pool.stopping = True
        self._worker_sockets.close()
        if self._admin is not None:
            await self._admin.close()
        await self._interception.close()
        self._closed.set()
        await self.pool.kill()
        await self._tasks.close()

    # Status and telemetry

    @property
    def ready(self) -> bool:
        """Whether every worker can accept and make calls."""
        configured = self.config.ready and self.config.registered
        return configured and self._running and self.pool.complete and not self.draining

    @property
    def has_old_tls(self) -> bool:
        """Whether a worker could not load the latest certificate or roots."""
        return any(worker.has_old_tls for worker in self.pool.workers.values())

    def live_calls(self) -> int:
        """Return the number of calls in flight when the workers last reported."""
        return self.reports.live_calls()

    async def open_calls(self) -> OpenCalls | None:
        """Return the inbound calls that are open; None unless all workers respond."""
        return await self.reports.open_calls()

    def report(self) -> ProxyReport:
        """Return the workers' latest reports, merged."""
        report = self._interception.with_unresolved_names(self.reports.merged())
        return msgspec.structs.replace(
            report, error="; ".join(filter(None, (self._interception.error, report.error)))
        )

    def status(self) -> ProxyReport:
        """Return the same as :meth:`report`."""
        return self.report()

    def take_breakdown(self) -> tuple[BreakdownRow, ...]:
        """Return the outbound calls by subset, instance and route, and start counting again."""
        return self.reports.take_breakdown()

    def take_demands(self) -> tuple[Demand, ...]:
        """Return each worker's demand for shared rate limits since the last call."""
        return self.reports.take_demands()

    def providers_to_refresh(self) -> tuple[str, ...]:
        """Return the JWT providers whose JWKS lacked a token's key, since the last call."""
        providers, self._providers_to_refresh = tuple(self._providers_to_refresh), set()
        return providers

    def on_unknown_key(self, call: Callable[[], None]) -> None:
        """Register a callback for when :meth:`providers_to_refresh` has a new entry."""
        self._on_unknown_key = call

    def _note_unknown_keys(self, providers: Sequence[str]) -> None:
        self._providers_to_refresh.update(providers)
        self._on_unknown_key()

    def tap(self, taps: Sequence[Tap], on_call: OnCall) -> None:
        """Pass the inbound calls that match one of ``taps`` to ``on_call``, replacing earlier taps."""
        self._taps, self._on_call = tuple(taps), on_call
        for worker in self.pool.workers.values():
            self._attach_observers(worker)

    def _attach_observers(self, worker: WorkerProcess) -> None:
        worker.on_call, worker.on_unknown_keys = self._on_call, self._note_unknown_keys
        worker.link.send(Observe(self._taps))

    def reopen_log(self) -> None:
        """Reopen the access log after log rotation."""
        self.pool.broadcast(Reopen())

    # Admin endpoint

    async def stats(self) -> dict[str, object]:
        """Return all metrics as built-in types, with the sessions of each worker."""
        return await self.reports.stats()

    async def metrics_text(self) -> str:
        """Return all metrics as Prometheus text."""
        return (await self.reports.metrics()).render()

    async def cluster_list(self) -> list[dict[str, object]]:
        """Return the upstreams with the state of their instances in each worker."""
        return await self.reports.clusters()
