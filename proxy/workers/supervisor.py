"""A sidecar made of several worker processes, for hosts with cores to spare.

The parent follows the one stream of configuration, answers the admin endpoint and watches the workers; the workers
serve. It binds, for each port, one listening socket per worker (SO_REUSEPORT: the kernel spreads connections) and
keeps them all, so what waits in the queue of a worker that died is served by the one started in its place.

Limits and the view of instances (connections, ejections) are each worker's own.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import AsyncIterator, Callable, Sequence

import msgspec

from proxy.admission import callers
from proxy.config.configuration import Configuration
from proxy.config.stream import follow_until
from proxy.errors import PortUnavailable, ProxyError
from proxy.listeners.kept_sockets import KeptSockets, shared_names
from proxy.logs.line_writer import DROPPED, dropped_lines
from proxy.net.tasks import Tasks
from proxy.roles.options import FIRST_PUBLIC_PORT, FIRST_UPSTREAM_PORT, BoundPorts, SidecarOptions, bind_admin
from proxy.telemetry.admin import AdminServer
from proxy.telemetry.metrics import Labels, Snapshot, merged
from proxy.telemetry.tap import Take
from proxy.workers.ipc import AppEnded, Ask, Configure, Drain, Observe, Reopen
from proxy.workers.process import WorkerProcess
from raftstate.model.outside import OutsideState
from raftstate.model.request_limits import Demand
from raftstate.model.request_tests import CopyCounts, joined_copies
from raftstate.model.sidecar import SidecarUpdate, SidecarUpstream
from raftstate.model.traffic import CallerCounts, LeftOut, Tap

log = logging.getLogger("lictor.proxy")

MAX_WORKERS = 64
START_TIMEOUT_S = 30.0
APPLY_TIMEOUT_S = 5.0
"""A worker that has not applied an update by then is replaced, because it may admit calls that are now forbidden."""
REPORT_TIMEOUT_S = 2.0
REPORT_INTERVAL_S = 1.0
END_GRACE_S = 3.0
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.05, 5.0
_LIVED_S = 10.0
"""A worker that ran for this long is replaced without a delay."""


class WorkerGroup:
    """A sidecar of ``workers`` processes, with the interface of :class:`~proxy.roles.sidecar.Sidecar`."""

    def __init__(self, options: SidecarOptions, workers: int, sockets: KeptSockets | None = None) -> None:
        """``sockets``: what the last process has left, and the next one gets."""
        if not 1 <= workers <= MAX_WORKERS:
            raise ProxyError(f"workers must be from 1 to {MAX_WORKERS}, not {workers}")
        self.options = options
        self.sockets = sockets or KeptSockets()
        self.config = Configuration()
        self.draining = False
        self.restarts = 0
        """Number of workers that were replaced."""
        self._count = workers
        self._tasks = Tasks("sidecar parent")
        self._public: list[socket.socket] = []
        self._upstreams: dict[str, list[socket.socket]] = {}
        self._workers: dict[int, WorkerProcess] = {}
        self._spare: dict[int, WorkerProcess] = {}
        """Workers that have started and have no configuration yet."""
        self._admin: AdminServer | None = None
        self._whole = SidecarUpdate(version=0)
        """All sections as last received, for workers that start later."""
        self._number = 0
        self._ask_number = 0
        self._known = asyncio.Event()
        """Set once there is a configuration to start workers with."""
        self._past = Snapshot()
        """Metrics of workers that have ended."""
        self._taps: tuple[Tap, ...] = ()
        self._take: Take = lambda call: None
        self._unknown_keys: set[str] = set()
        self._on_unknown_key: Callable[[], None] = lambda: None
        self._past_traffic: tuple[CallerCounts, ...] = ()
        """Likewise the calls that they counted."""
        self._drained = asyncio.Event()
        self._running = False
        self._closed = False
        self._keeping: list[asyncio.Task[None]] = []
        self._draining_task: asyncio.Task[None] | None = None

    # Start and end

    async def bind(self) -> BoundPorts:
        """Bind every listening socket, and start the workers; nothing is accepted yet. Raises
        :class:`PortUnavailable`."""
        options, count = self.options, self._count
        try:
            self._public = self.sockets.bind_shared(
                "public", "", options.public_host, options.public_port, FIRST_PUBLIC_PORT, count
            )
            for name, host, port in options.upstreams:
                if name in self._upstreams:
                    raise PortUnavailable(f"upstream {name} is named twice")
                self._upstreams[name] = self.sockets.bind_shared(
                    "upstream", name, host or "127.0.0.1", port, FIRST_UPSTREAM_PORT, count
                )
            self._keep_sockets()
            self._admin = bind_admin(options, self, self.sockets)
        except PortUnavailable:
            await self.close()
            raise
        await self._start_ahead()
        return BoundPorts(
            public_port=self._public[0].getsockname()[1],
            upstreams={name: socks[0].getsockname()[1] for name, socks in self._upstreams.items()},
            admin_port=self._admin.port if self._admin else 0,
        )

    def _keep_sockets(self) -> None:
        """Keep the sockets for the next process. Those that workers have bound since are theirs."""
        self.sockets.keep("public", shared_names("", self._public))
        upstreams: dict[str, socket.socket] = {}
        for name, socks in self._upstreams.items():
            upstreams |= shared_names(name, socks)
        self.sockets.keep("upstream", upstreams)

    async def _start_ahead(self) -> None:
        """Start the workers before others know of this sidecar: their first calls would wait for seconds."""
        try:
            for index in range(self._count):
                self._spare[index] = await self._spawn(index)
            async with asyncio.timeout(START_TIMEOUT_S):
                for worker in self._spare.values():
                    await worker.started()
        except (OSError, TimeoutError) as error:
            log.warning("not all workers have started yet: %s", error or "they take long")

    async def run(self, updates: AsyncIterator[SidecarUpdate]) -> None:
        """Serve, following ``updates``, until cancelled or drained. Raises :class:`ProxyError` if not bound."""
        if not self._public:
            raise ProxyError("bind the sidecar's ports before it runs")
        if self._admin is not None:
            await self._admin.start()
        self._running = True
        self._keeping = [self._tasks.spawn(self._keep(index)) for index in range(self._count)]
        self._tasks.spawn(self._poll())
        try:
            await follow_until(self._drained, updates, self.apply, self._tasks, log)
        finally:
            self._running = False

    async def apply(self, update: SidecarUpdate) -> None:
        """Apply one update; return when every worker has applied it."""
        first = not self._known.is_set()
        sections = {name: value for name in update.__struct_fields__ if (value := getattr(update, name)) is not None}
        self._whole = msgspec.structs.replace(self._whole, **sections)
        self.config.apply(update)
        if len(sections) == 1 and not first:
            return  # only a sign of life
        self._number += 1
        number = self._number
        if update.upstreams is not None:
            self._close_unused(update.upstreams)
        for worker in self._workers.values():
            worker.link.send(Configure(number, update))
        if first and self.sockets.inherited and not (self.config.ready and self.config.upstreams_known):
            return
        self._known.set()
        if first:
            await self._all_ready()
            return
        late = [worker for worker in self._workers.values() if worker.applied >= 0]
        try:
            async with asyncio.timeout(APPLY_TIMEOUT_S):
                for worker in late:
                    await worker.has_applied(number)
        except TimeoutError:
            for worker in late:
                if worker.applied < number:
                    log.warning("worker %d did not take an update in time; it is replaced", worker.index)
                    worker.process.kill()

    def _close_unused(self, upstreams: Sequence[SidecarUpstream]) -> None:
        """Close the sockets of upstreams that were removed, or listen elsewhere now: there the workers bind their
        own."""
        ports = {one.name: one.bind_port for one in upstreams}
        for name, socks in list(self._upstreams.items()):
            if name not in ports or ports[name] not in (0, socks[0].getsockname()[1]):
                for sock in self._upstreams.pop(name):
                    sock.close()
        self._keep_sockets()

    async def _all_ready(self) -> None:
        try:
            async with asyncio.timeout(START_TIMEOUT_S):
                while not self.ready:  # noqa: ASYNC110 - once, at the start
                    await asyncio.sleep(0.01)
        except TimeoutError:
            log.warning("not all workers have started yet; going on with those that have")

    # Workers

    async def _keep(self, index: int) -> None:
        """Keep a worker running in this place."""
        loop = asyncio.get_running_loop()
        pause_s = _FIRST_PAUSE_S
        await self._known.wait()
        while not self.draining:
            started = loop.time()
            try:
                worker = await self._start(index)
            except OSError as error:
                log.warning("worker %d can't be started: %s; trying again", index, error)
            else:
                try:
                    await worker.follow()
                finally:
                    await self._remove(worker)
                self._count_restart(worker)
            pause_s = _FIRST_PAUSE_S if loop.time() - started > _LIVED_S else min(pause_s * 2, _LONGEST_PAUSE_S)
            await asyncio.sleep(pause_s)

    def _count_restart(self, worker: WorkerProcess) -> None:
        if not self.draining:
            self.restarts += 1
            process = worker.process
            log.warning(
                "worker %d (pid %d) ended: %s; starting another", worker.index, process.pid, process.returncode
            )

    async def _spawn(self, index: int) -> WorkerProcess:
        upstreams = {name: socks[index].fileno() for name, socks in self._upstreams.items()}
        return await WorkerProcess.start(index, self._public[index].fileno(), upstreams, self.options)

    async def _start(self, index: int) -> WorkerProcess:
        worker = self._spare.pop(index, None) or await self._spawn(index)
        worker.link.send(Configure(self._number, self._whole))
        self._observe(worker)
        self._workers[index] = worker
        if self.draining:
            worker.link.send(Drain(0.0))  # it started after the others had got theirs
        return worker

    async def _remove(self, worker: WorkerProcess) -> None:
        worker.disconnect()
        if self._workers.get(worker.index) is worker:
            del self._workers[worker.index]
        self._past = merged([self._past, worker.report.metrics.ended()])
        self._past_traffic = callers.merged([self._past_traffic, callers.ended(worker.report.traffic)])
        await worker.end(0.0 if self._closed else END_GRACE_S)

    async def _poll(self) -> None:
        """Fetch the workers' metrics regularly, because they must outlive a worker."""
        while True:
            await asyncio.sleep(REPORT_INTERVAL_S)
            await self._ask_all()

    async def _ask_all(self) -> None:
        self._ask_number += 1
        waiters = []
        for worker in self._workers.values():
            if worker.applied >= 0:
                waiter = worker.reports[self._ask_number] = asyncio.get_running_loop().create_future()
                waiters.append(waiter)
                worker.link.send(Ask(self._ask_number))
        if waiters:
            await asyncio.wait(waiters, timeout=REPORT_TIMEOUT_S)
        for worker in self._workers.values():
            worker.reports.pop(self._ask_number, None)

    # End

    def start_drain(self, timeout_s: float, *, replaced: bool = False) -> None:
        """Run :meth:`drain` in the background; :meth:`run` returns when it is done."""
        self._draining_task = asyncio.get_running_loop().create_task(self.drain(timeout_s, replaced=replaced))

    async def drain(self, timeout_s: float, *, app_runs: bool = False, replaced: bool = False) -> None:
        """As :meth:`Sidecar.drain`."""
        self.draining = True
        log.info("draining: live calls have %g s to end", timeout_s)
        for worker in self._workers.values():
            worker.link.send(Drain(timeout_s, app_runs, replaced))
        self._close_sockets()
        if replaced and self._admin is not None:
            await self._admin.close()
        if self._workers:
            await asyncio.wait(self._keeping, timeout=timeout_s + END_GRACE_S)
        await self.close()

    def app_ended(self) -> None:
        """Note that the app makes no more calls, so that a drain can close the upstreams' listeners."""
        for worker in self._workers.values():
            worker.link.send(AppEnded())

    async def close(self) -> None:
        """Close everything at once. Idempotent."""
        self.draining = self._closed = True
        self._close_sockets()
        if self._admin is not None:
            await self._admin.close()
        self._drained.set()
        for worker in self._workers.values():
            worker.process.kill()
        while self._spare:
            _, worker = self._spare.popitem()
            worker.disconnect()
            await worker.end(0.0)
        await self._tasks.close()

    def _close_sockets(self) -> None:
        for sock in (*self._public, *(sock for socks in self._upstreams.values() for sock in socks)):
            sock.close()

    def reopen_log(self) -> None:
        """Open the access log again."""
        for worker in self._workers.values():
            worker.link.send(Reopen())

    # Metrics and state

    @property
    def ready(self) -> bool:
        """Whether every worker can take and make calls."""
        served = len(self._workers) == self._count and all(each.applied >= 0 for each in self._workers.values())
        able = self.config.ready and self.config.registered and not self.draining
        return able and self._running and served

    @property
    def pids(self) -> list[int]:
        """Process ids of the workers, by place."""
        return [worker.process.pid for _, worker in sorted(self._workers.items())]

    def live_calls(self) -> int:
        """Return the number of live calls in the workers' last reports."""
        return sum(worker.report.live_calls for worker in self._workers.values())

    @property
    def trouble(self) -> str:
        """As :attr:`Sidecar.trouble`, from the workers' last reports."""
        return next((worker.report.trouble for worker in self._workers.values() if worker.report.trouble), "")

    @property
    def is_called(self) -> bool:
        """Whether sidecars had sessions with this one when the workers last reported."""
        return any(worker.report.sessions.get("inbound") for worker in self._workers.values())

    @property
    def mode(self) -> str:
        """How the intentions are taken, one of ``raftstate.model.intention.MODES``."""
        return self.config.mode

    def traffic(self) -> tuple[CallerCounts, ...]:
        """As :meth:`Sidecar.traffic`, from the workers' last reports."""
        return callers.merged([self._past_traffic, *(worker.report.traffic for worker in self._workers.values())])

    def demands(self) -> tuple[Demand, ...]:
        """As :meth:`Sidecar.demands`, by worker."""
        found: list[Demand] = []
        for worker in self._workers.values():
            found += worker.demands
            worker.demands = ()
        return tuple(found)

    def copied(self) -> tuple[CopyCounts, ...]:
        """As :meth:`Sidecar.copied`, from the workers' last reports."""
        return joined_copies(one for worker in self._workers.values() for one in worker.report.copied)

    def outside(self) -> tuple[OutsideState, ...]:
        """As :meth:`Sidecar.outside`, from the last report of one worker: all of them call the same."""
        return next((worker.report.outside for worker in self._workers.values() if worker.report.outside), ())

    def left_out(self) -> tuple[LeftOut, ...]:
        """As :meth:`Sidecar.left_out`, from the workers' last reports: what one of them leaves out."""
        found = {(one.service, one.instance): one for each in self._workers.values() for one in each.report.left_out}
        return tuple(found.values())

    def tap(self, taps: Sequence[Tap], take: Take) -> None:
        """As :meth:`Sidecar.tap`."""
        self._taps, self._take = tuple(taps), take
        for worker in self._workers.values():
            self._observe(worker)

    def unknown_keys(self) -> tuple[str, ...]:
        """As :meth:`Sidecar.unknown_keys`."""
        found, self._unknown_keys = tuple(self._unknown_keys), set()
        return found

    def on_unknown_key(self, call: Callable[[], None]) -> None:
        """As :meth:`Sidecar.on_unknown_key`."""
        self._on_unknown_key = call

    def _miss(self, providers: Sequence[str]) -> None:
        self._unknown_keys.update(providers)
        self._on_unknown_key()

    def _observe(self, worker: WorkerProcess) -> None:
        worker.take, worker.miss = self._take, self._miss
        worker.link.send(Observe(self._taps))

    async def snapshot(self) -> Snapshot:
        """Return the metrics of all workers, including ended ones."""
        await self._ask_all()
        ours = Snapshot(gauges=[(DROPPED.name, *sample) for sample in dropped_lines()])
        whole = merged([self._past, ours, *(worker.report.metrics for worker in self._workers.values())])
        own: list[tuple[str, Labels, float]] = [
            ("lictor_workers", (), len(self._workers)),
            ("lictor_worker_restarts_total", (), self.restarts),
        ]
        whole.gauges += own
        return whole

    async def stats(self) -> dict[str, object]:
        """Return all metrics as builtins, with the sessions of each worker."""
        figures = await self.snapshot()
        workers = [
            {
                "index": worker.index,
                "pid": worker.process.pid,
                "ready": worker.report.ready,
                "live_calls": worker.report.live_calls,
                "sessions": worker.report.sessions,
            }
            for _, worker in sorted(self._workers.items())
        ]
        return {**figures.as_dict(), "live_calls": self.live_calls(), "workers": workers}

    async def metrics_text(self) -> str:
        """Return all figures as Prometheus text."""
        return (await self.snapshot()).render()

    async def cluster_list(self) -> list[dict[str, object]]:
        """Return the upstreams with the state of their instances in each worker."""
        await self._ask_all()
        return [
            {"worker": worker.index, **cluster}
            for _, worker in sorted(self._workers.items())
            for cluster in worker.report.clusters
        ]
