"""Keeps the status of the host's Lictor processes current, for the agent's reports."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from node.backend.protocol.reports import SidecarState
from node.host.process_state.status import PROCESSES_MAX, ProcessStatus
from node.tasks import wait_for_event
from proxy.net.jobs import rounds

IDLE_INTERVAL_S = 60.0
PAUSE_S_MIN = 1.0
CPU_SHARE_MAX = 0.02
"""A large configuration takes long to load, and is therefore checked less often."""

Survey = Callable[[], Sequence[ProcessStatus]]


class ProcessMonitor:
    """Surveys the processes once a minute, when a proxy comes or goes, and with each watched report."""

    def __init__(self, on_change: Callable[[], None]) -> None:
        self._on_change = on_change
        self._statuses: Sequence[ProcessStatus] = []
        self._requested = asyncio.Event()
        self._readiness: dict[str, bool] = {}

    def refresh(self) -> None:
        """Ask for a new survey."""
        self._requested.set()

    async def run(self, survey: Survey) -> None:
        """Run a blocking survey in a thread, until cancelled."""
        previous_cpu_s = 0.0
        for _ in rounds():
            self._requested.clear()
            previous = self._statuses
            self._statuses, cpu_s = await asyncio.to_thread(_timed, survey)
            if self._statuses != previous:
                self._on_change()
            usual_cpu_s = min(cpu_s, previous_cpu_s)  # one survey may have had to import modules
            previous_cpu_s = cpu_s
            await asyncio.sleep(max(PAUSE_S_MIN, usual_cpu_s / CPU_SHARE_MAX))
            await wait_for_event(self._requested, IDLE_INTERVAL_S)

    def report(self, sidecars: Sequence[SidecarState]) -> tuple[ProcessStatus, ...]:
        """Return the processes that are unhealthy, and the proxies' units, which a remedy may need to name."""
        readiness = {sidecar.instance: sidecar.ready for sidecar in sidecars}
        if readiness != self._readiness:  # have the cause at hand before someone asks
            self._readiness = readiness
            self.refresh()
        services = {sidecar.instance: sidecar.service for sidecar in sidecars}
        unready = {sidecar.service for sidecar in sidecars if not sidecar.ready}
        statuses = (replace(item, service=services.get(item.instance, item.instance)) for item in self._statuses)
        reported = [item for item in statuses if not item.is_healthy or (item.service and item.unit_state)]
        reported.sort(key=lambda item: (item.service not in unready, item.is_healthy))
        return tuple(reported[:PROCESSES_MAX])


def _timed(survey: Survey) -> tuple[Sequence[ProcessStatus], float]:
    started_s = time.thread_time()
    statuses = survey()
    return statuses, time.thread_time() - started_s
