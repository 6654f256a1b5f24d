"""Collects and merges the reports of a proxy's workers."""

import asyncio

from msgspec.structs import replace

from proxy.admission import callers
from proxy.logs.line_writer import DROPPED, dropped_lines
from proxy.net.jobs import Supervisor, rounds
from proxy.roles import report
from proxy.roles.report import ProxyReport
from proxy.telemetry.job_metrics import job_samples
from proxy.telemetry.metrics import Snapshot, merged
from proxy.workers.ipc import ReportRequest
from proxy.workers.pool import WorkerPool
from proxy.workers.process import WorkerProcess
from raftstate.model.proxy.breakdown import BreakdownRow, merged_rows
from raftstate.model.proxy.draining import OpenCalls, merged_open_calls
from raftstate.model.proxy.observations import ProxyObservations
from raftstate.model.proxy.request_limits import Demand

TIMEOUT_S = 2.0
INTERVAL_S = 1.0


class WorkerReports:
    """The latest report of each worker, and the counters of those that have exited."""

    def __init__(self, pool: WorkerPool, jobs: Supervisor) -> None:
        self._jobs = jobs
        self._pool = pool
        self._number = 0
        self._counts_calls = False
        self._exited_metrics = Snapshot()
        self._exited_report = ProxyReport()

    async def poll(self) -> None:
        """Refresh the reports regularly, so that counters survive a worker's crash."""
        for _ in rounds():
            await asyncio.sleep(INTERVAL_S)
            await self.refresh()

    async def refresh(self) -> None:
        """Request a report from each worker, and wait up to :data:`TIMEOUT_S` for them."""
        self._number += 1
        number, workers = self._number, self._pool.serving
        for worker in workers:
            worker.reports[number] = asyncio.get_running_loop().create_future()
            worker.link.send(ReportRequest(number, self._counts_calls))
        if workers:
            await asyncio.wait([worker.reports[number] for worker in workers], timeout=TIMEOUT_S)
        for worker in workers:
            worker.reports.pop(number, None)

    def retain(self, worker: WorkerProcess) -> None:
        """Keep the counters of a worker that has exited."""
        self._exited_metrics = merged([self._exited_metrics, worker.report.metrics.monotonic_only()])
        counters = ProxyReport(
            traffic=callers.without_active_calls(worker.report.traffic),
            routes=worker.report.routes,
            egress=tuple(replace(counts, active=0) for counts in worker.report.egress),
            waits=tuple(row.without_open_calls() for row in worker.report.waits),
        )
        self._exited_report = report.merged([self._exited_report, counters])

    def merged(self) -> ProxyReport:
        """Return the latest reports as one."""
        parent = ProxyReport(observations=ProxyObservations(failing_jobs=self._jobs.failing()))
        workers = [worker.report for worker in self._pool.workers.values()]
        return report.merged([self._exited_report, parent, *workers])

    def live_calls(self) -> int:
        """Return the number of calls in flight in the latest reports."""
        return sum(worker.report.live_calls for worker in self._pool.workers.values())

    async def open_calls(self) -> OpenCalls | None:
        """Return the inbound calls that are open; None unless all workers respond."""
        self._counts_calls = True
        try:
            await self.refresh()
        finally:
            self._counts_calls = False
        counts = [worker.report.open_calls for worker in self._pool.serving]
        return None if None in counts else merged_open_calls(filter(None, counts))

    def take_breakdown(self) -> tuple[BreakdownRow, ...]:
        """Return the outbound calls by subset, instance and route, and start counting again."""
        rows: list[BreakdownRow] = []
        for worker in self._pool.workers.values():
            rows += worker.breakdown
            worker.breakdown = ()
        return merged_rows(rows)

    def take_demands(self) -> tuple[Demand, ...]:
        """Return each worker's demand for shared rate limits since the last call."""
        demands: list[Demand] = []
        for worker in self._pool.workers.values():
            demands += worker.demands
            worker.demands = ()
        return tuple(demands)

    async def metrics(self) -> Snapshot:
        """Return the current metrics of all workers, including those that have exited."""
        await self.refresh()
        workers = self._pool.workers.values()
        parent = Snapshot(gauges=[(DROPPED.name, *sample) for sample in dropped_lines()])
        parent.gauges += job_samples(self._jobs)
        total = merged([self._exited_metrics, parent, *(worker.report.metrics for worker in workers)])
        total.gauges.append(("lictor_workers", (), len(workers)))
        total.gauges.append(("lictor_worker_restarts_total", (), self._pool.restarts))
        return total

    async def stats(self) -> dict[str, object]:
        """Return the current metrics as built-in types, with the sessions of each worker."""
        metrics = await self.metrics()
        workers = [
            {
                "index": worker.index,
                "pid": worker.process.pid,
                "ready": worker.report.ready,
                "live_calls": worker.report.live_calls,
                "sessions": worker.report.sessions,
            }
            for _, worker in sorted(self._pool.workers.items())
        ]
        return {**metrics.as_dict(), "live_calls": self.live_calls(), "workers": workers}

    async def clusters(self) -> list[dict[str, object]]:
        """Return the upstreams with the current state of their instances in each worker."""
        await self.refresh()
        return [
            {"worker": worker.index, **cluster}
            for _, worker in sorted(self._pool.workers.items())
            for cluster in worker.report.clusters
        ]
