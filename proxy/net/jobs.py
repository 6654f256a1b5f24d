"""Supervision of jobs: background work that a process depends on, and that a bug must not stop unnoticed.

A job handles the errors that it expects, such as an unreachable server. Any other exception is a *failure*, after
which the supervisor restarts the job or ends the process.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterator
from contextvars import ContextVar
from enum import Enum

from raftstate.backoff import Backoff
from raftstate.model.proxy.jobs import JobStatus

FAILING_AFTER = 3
"""A job is reported as failing after this many failures without a recovery."""
RECOVERY_S = 90.0
"""A job has recovered once it has completed a round, and has not failed for this long."""

Work = Callable[[], Awaitable[object]]


class Scope(Enum):
    """How long a job runs. Its owner cancels it when the scope ends, unless it has finished by then."""

    PROCESS = "process"
    LEADERSHIP = "leadership"
    LINK = "link"
    """One for each connection to a server, another datacenter or a peer."""
    OBJECT = "object"
    """One for each health check, certificate or similar object."""


class OnFailure(Enum):
    """What the supervisor does when a job raises."""

    RESTART = "restart"
    RESTART_SOON = "restart soon"
    """For jobs whose absence for more than a second would make deadlines expire, or keep them from expiring."""
    EXIT = "exit"


RESTART_DELAYS = {OnFailure.RESTART: Backoff(0.25, 30.0), OnFailure.RESTART_SOON: Backoff(0.25, 1.0)}


class Job(Enum):
    """The base class of each role's list of jobs."""

    def __init__(self, label: str, scope: Scope, on_failure: OnFailure = OnFailure.RESTART) -> None:
        self.label = label
        self.scope = scope
        self.on_failure = on_failure


class ProxyJob(Job):
    """What runs in a sidecar or gateway besides its main task, which applies the configuration stream."""

    TIMERS = "timers", Scope.PROCESS, OnFailure.RESTART_SOON
    TTL_CHECK = "ttl-check", Scope.PROCESS
    WORKER = "worker", Scope.OBJECT
    WORKER_REPORTS = "worker-reports", Scope.PROCESS
    GATEWAY_CONTROL = "gateway-control", Scope.LINK


class _History:
    """What all instances of one job have done. Times are in seconds since the epoch."""

    def __init__(self) -> None:
        self.running: set[_Instance] = set()
        self.failures = 0
        self.last_success = 0.0
        self.last_failure = 0.0
        self.last_error = ""


class _Instance:
    """One running instance of a job, across its restarts."""

    def __init__(self, history: _History) -> None:
        self._history = history
        self._failures = 0
        self._failed_at = 0.0
        self._has_succeeded_since = False

    def recent_failures(self) -> int:
        """Return the number of failures since the last recovery."""
        if self._has_succeeded_since and time.monotonic() - self._failed_at >= RECOVERY_S:
            return 0
        return self._failures

    def record_success(self) -> None:
        self._has_succeeded_since = True
        self._history.last_success = time.time()

    def record_failure(self, error: BaseException) -> None:
        self._failures = self.recent_failures() + 1
        self._failed_at = time.monotonic()
        self._has_succeeded_since = False
        self._history.failures += 1
        self._history.last_failure = time.time()
        self._history.last_error = type(error).__name__


_CURRENT: ContextVar[_Instance | None] = ContextVar("job", default=None)


def record_success() -> None:
    """Record that the calling job has completed a round of its work."""
    instance = _CURRENT.get()
    if instance is not None:
        instance.record_success()


def rounds() -> Iterator[None]:
    """Drive a job's main loop: iterate forever, and record each iteration that ends without an exception."""
    while True:
        yield
        record_success()


class Supervisor:
    """Runs the jobs of one node or proxy, and keeps their history."""

    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        self._histories: dict[Job, _History] = {}
        self.on_exit: Callable[[Job], None] = lambda job: None
        """Called to end the process when a job with `OnFailure.EXIT` has failed."""

    async def run(self, job: Job, work: Work) -> None:
        """Run ``work`` until it returns or the task is cancelled. Each call needs its own task."""
        history = self._histories.setdefault(job, _History())
        instance = _Instance(history)
        history.running.add(instance)
        _CURRENT.set(instance)
        try:
            while not await self._attempt(job, work, instance):
                if job.on_failure is OnFailure.EXIT:
                    self.on_exit(job)
                    return
                if _is_being_cancelled():  # the job failed during its cleanup
                    raise asyncio.CancelledError
                backoff = RESTART_DELAYS[job.on_failure]
                await asyncio.sleep(backoff.delay_s(instance.recent_failures() - 1))
        finally:
            history.running.remove(instance)

    async def _attempt(self, job: Job, work: Work, instance: _Instance) -> bool:
        """Run ``work`` once, and return whether it finished without a failure."""
        try:
            await work()
        # Any bug counts, including a wait for a future that something else has cancelled.
        except (Exception, asyncio.CancelledError) as error:
            if isinstance(error, asyncio.CancelledError) and _is_being_cancelled():
                raise
            instance.record_failure(error)
            self._log.exception("the job %s failed; will %s", job.label, job.on_failure.value)
            return False
        instance.record_success()
        return True

    def statuses(self) -> list[JobStatus]:
        """Return the status of each job that has run, sorted by name."""
        statuses = [_status(job, history) for job, history in self._histories.items()]
        return sorted(statuses, key=lambda status: status.name)

    def failing(self) -> tuple[JobStatus, ...]:
        """Return the status of the jobs that keep failing."""
        statuses = (_status(job, history) for job, history in self._histories.items() if history.failures)
        return tuple(status for status in statuses if status.failing)


def _is_being_cancelled() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def _status(job: Job, history: _History) -> JobStatus:
    return JobStatus(
        name=job.label,
        scope=job.scope.value,
        running=len(history.running),
        failing=history.failures > 0 and any(item.recent_failures() >= FAILING_AFTER for item in history.running),
        failures=history.failures,
        last_success=history.last_success,
        last_failure=history.last_failure,
        last_error=history.last_error,
    )
