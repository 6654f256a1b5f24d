"""Keeps a fixed number of worker processes running."""

import asyncio
import logging
from collections.abc import Callable
from functools import partial

from proxy.net.jobs import ProxyJob, record_success
from proxy.net.tasks import Tasks
from proxy.roles.options import SidecarOptions
from proxy.workers.ipc import Drain, ToWorker
from proxy.workers.process import WorkerProcess
from proxy.workers.sockets import WorkerSockets
from raftstate.backoff import Backoff

log = logging.getLogger("lictor.proxy")

START_TIMEOUT_S = 30.0
EXIT_GRACE_S = 3.0
_BACKOFF_MIN_S, _BACKOFF_MAX_S = 0.05, 5.0
_STABLE_S = 10.0
"""A worker that ran for this long is replaced without backoff."""


class WorkerPool:
    """Starts workers, and replaces those that exit."""

    def __init__(self, size: int, options: SidecarOptions, sockets: WorkerSockets, tasks: Tasks) -> None:
        self.workers: dict[int, WorkerProcess] = {}
        """The running workers, by index."""
        self.restarts = 0
        self.stopping = False
        self._size, self._options, self._sockets, self._tasks = size, options, sockets, tasks
        self._spare: dict[int, WorkerProcess] = {}
        """Workers that have started and have no configuration yet."""
        self._supervising: list[asyncio.Task[None]] = []
        self._grace_s = EXIT_GRACE_S

    @property
    def serving(self) -> list[WorkerProcess]:
        """The workers that have applied a configuration."""
        return [worker for worker in self.workers.values() if worker.applied_sequence >= 0]

    @property
    def complete(self) -> bool:
        """Whether all workers are serving."""
        return len(self.serving) == self._size

    @property
    def pids(self) -> list[int]:
        """The workers' process ids, by index."""
        return [worker.process.pid for _, worker in sorted(self.workers.items())]

    def broadcast(self, message: ToWorker) -> None:
        """Send a message to all running workers."""
        for worker in self.workers.values():
            worker.link.send(message)

    async def prestart(self) -> None:
        """Start the processes before the proxy is registered, so that its first calls do not wait for them."""
        try:
            for index in range(self._size):
                self._spare[index] = await self._spawn(index)
            async with asyncio.timeout(START_TIMEOUT_S):
                for worker in self._spare.values():
                    await worker.wait_started()
        except (OSError, TimeoutError) as error:
            log.warning("not all workers have started yet: %s", str(error) or "timed out")

    def supervise(self, on_start: Callable[[WorkerProcess], None], on_exit: Callable[[WorkerProcess], None]) -> None:
        """Keep the workers running from now on. ``on_start`` must send each worker its configuration."""
        self._supervising = [
            self._tasks.start_job(ProxyJob.WORKER, partial(self._keep_running, index, on_start, on_exit))
            for index in range(self._size)
        ]

    async def _spawn(self, index: int) -> WorkerProcess:
        return await WorkerProcess.start(index, self._sockets, self._options)

    async def _keep_running(
        self, index: int, on_start: Callable[[WorkerProcess], None], on_exit: Callable[[WorkerProcess], None]
    ) -> None:
        clock = asyncio.get_running_loop().time
        backoff, failures = Backoff(_BACKOFF_MIN_S, _BACKOFF_MAX_S, jitter=0.0), 0
        while not self.stopping:
            started_at = clock()
            try:
                worker = self._spare.pop(index, None) or await self._spawn(index)
            except OSError as error:
                log.warning("cannot start worker %d: %s; retrying", index, error)
            else:
                await self._run(worker, on_start, on_exit)
            failures = 0 if clock() - started_at > _STABLE_S else failures + 1
            await asyncio.sleep(backoff.delay_s(failures))

    async def _run(
        self,
        worker: WorkerProcess,
        on_start: Callable[[WorkerProcess], None],
        on_exit: Callable[[WorkerProcess], None],
    ) -> None:
        """Configure a worker, and receive its messages until it exits."""
        self.workers[worker.index] = worker
        try:
            on_start(worker)
            if self.stopping:
                worker.link.send(Drain(0.0))  # it started after the drain began
            record_success()
            await worker.receive_messages()
        finally:
            worker.disconnect()
            del self.workers[worker.index]
            on_exit(worker)
            await worker.end(self._grace_s)
        if not self.stopping:
            self.restarts += 1
            pid, status = worker.process.pid, worker.process.returncode
            log.warning("worker %d (pid %d) ended: %s; starting another", worker.index, pid, status)

    async def wait(self, timeout_s: float) -> None:
        """Wait for draining workers to exit, for up to ``timeout_s`` plus a grace period."""
        if self.workers:
            await asyncio.wait(self._supervising, timeout=timeout_s + EXIT_GRACE_S)

    async def kill(self) -> None:
        """Kill all workers. Idempotent."""
        self.stopping, self._grace_s = True, 0.0
        for worker in self.workers.values():
            worker.process.kill()
        while self._spare:
            _, worker = self._spare.popitem()
            worker.disconnect()
            await worker.end(0.0)
