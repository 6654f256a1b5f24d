"""The supervisor's handling of cancellation, and when it considers a job to be failing."""

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest

from proxy.net import jobs
from proxy.net.jobs import FAILING_AFTER, OnFailure, ProxyJob, record_success
from proxy.net.tasks import Tasks
from proxy.telemetry.job_metrics import JOB_METRICS, job_samples
from raftstate.backoff import Backoff
from tests.support.promises import eventually


@pytest.fixture
async def tasks(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Tasks]:
    monkeypatch.setitem(jobs.RESTART_DELAYS, OnFailure.RESTART, Backoff(0.0, 0.0))
    tasks = Tasks("test")
    yield tasks
    await tasks.close()


async def test_a_wait_for_a_cancelled_future_is_a_failure(tasks: Tasks) -> None:
    cancelled = asyncio.get_running_loop().create_future()
    cancelled.cancel()
    attempts = [asyncio.sleep(0), cancelled]
    await tasks.start_job(ProxyJob.WORKER, attempts.pop)
    (status,) = tasks.jobs.statuses()
    assert (status.failures, status.running, status.last_error) == (1, 0, "CancelledError")
    assert attempts == []


async def test_a_job_that_raises_while_it_is_cancelled_is_not_restarted(tasks: Tasks) -> None:
    started = asyncio.Event()

    async def work() -> None:
        if not started.is_set():
            started.set()
            try:
                await asyncio.Event().wait()
            finally:
                raise RuntimeError

    task = tasks.start_job(ProxyJob.WORKER, work)
    await started.wait()
    await tasks.close()
    assert task.cancelled()


@pytest.mark.parametrize(
    ("failures", "succeeds_between", "recovery_s", "is_failing"),
    [
        (FAILING_AFTER - 1, False, 1000, False),
        (FAILING_AFTER, True, 1000, True),  # a success alone is no recovery
        (FAILING_AFTER, False, 0, True),  # nor is time alone, as a job may rarely have work
        (FAILING_AFTER, True, 0, False),
    ],
)
async def test_when_a_job_is_failing(
    tasks: Tasks,
    monkeypatch: pytest.MonkeyPatch,
    failures: int,
    succeeds_between: bool,
    recovery_s: int,
    is_failing: bool,
) -> None:
    monkeypatch.setattr(jobs, "RECOVERY_S", recovery_s)
    errors = [RuntimeError()] * failures
    settled = asyncio.Event()

    async def work() -> None:
        if succeeds_between:
            record_success()
        if errors:
            raise errors.pop()
        settled.set()
        await asyncio.Event().wait()

    tasks.start_job(ProxyJob.WORKER, work)
    await settled.wait()
    assert bool(tasks.jobs.failing()) == is_failing
    await tasks.close()
    assert tasks.jobs.failing() == (), "a job whose scope has ended is no longer a problem"


async def test_a_scrape_reads_each_job_once_and_no_instance_of_a_healthy_one(
    tasks: Tasks, monkeypatch: pytest.MonkeyPatch
) -> None:
    for _ in range(3):
        tasks.start_job(ProxyJob.WORKER, asyncio.Event().wait)
    await eventually(lambda: [status.running for status in tasks.jobs.statuses()] == [3])
    status = Mock(wraps=jobs._status)
    recent_failures = Mock(return_value=0)
    monkeypatch.setattr(jobs, "_status", status)
    monkeypatch.setattr(jobs._Instance, "recent_failures", recent_failures)
    assert job_samples(tasks.jobs) == [(metric, (("name", "worker"),), 0) for metric in JOB_METRICS]
    assert (status.call_count, recent_failures.call_count) == (1, 0)
