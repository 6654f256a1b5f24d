"""Keeps the status of the host's Lictor processes current, for the agent's reports."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence

from msgspec.structs import replace

from node.agent.retired_proxies import RetiredProxies
from node.backend.protocol.reports import SidecarState
from node.host.process_state.records import RECORDER
from node.host.process_state.status import AGENT, DNS_BLOCKED, OUT_OF_FILES, PROCESSES_MAX, Condition, ProcessStatus
from node.tasks import wait_for_event
from proxy.net.descriptors import EXHAUSTION
from proxy.net.jobs import rounds

IDLE_INTERVAL_S = 60.0
PAUSE_S_MIN = 1.0
CPU_SHARE_MAX = 0.02
"""A large configuration takes long to load, and is therefore checked less often."""

Survey = Callable[[], Sequence[ProcessStatus]]


class ProcessMonitor:
    """Surveys the processes once a minute, when a proxy comes or goes, and with each watched report."""

    def __init__(self, on_change: Callable[[], None], retired: RetiredProxies) -> None:
        self._retired = retired
        self._on_change = on_change
        self._statuses: Sequence[ProcessStatus] = []
        self._requested = asyncio.Event()
        self._readiness: dict[str, bool] = {}
        self._details: dict[str, str] = {}
        """By reason: the agent's own conditions that no survey finds. An empty one does not apply."""

    def set_condition(self, reason: str, detail: str) -> None:
        """Report one of the agent's own conditions, or with an empty ``detail`` that it has ended."""
        if detail != self._details.get(reason, ""):
            self._details[reason] = detail
            self._on_change()

    def check_descriptors(self) -> bool:
        """Return whether the agent has descriptors. It records a lack of them, because its API cannot respond."""
        _, limit = EXHAUSTION.current()
        detail = str(limit) if limit else ""
        if detail != self._details.get(OUT_OF_FILES, ""):
            RECORDER.report(OUT_OF_FILES if limit else "", detail)
        self.set_condition(OUT_OF_FILES, detail)
        return not limit

    def own_conditions(self) -> tuple[Condition, ...]:
        """Return what the agent knows to be wrong with itself."""
        surveyed = (condition for item in self._statuses if item.name == AGENT for condition in item.conditions)
        return *surveyed, *(Condition(reason, detail) for reason, detail in self._details.items() if detail)

    def refresh(self) -> None:
        """Ask for a new survey."""
        self._requested.set()

    async def run(self, survey: Survey, test_dns_port: Callable[[], Awaitable[str]] | None = None) -> None:
        """Run a blocking survey in a thread, until cancelled. ``test_dns_port`` returns the port's error, if any."""
        previous_cpu_s = 0.0
        for _ in rounds():
            self._requested.clear()
            statuses, cpu_s = await asyncio.to_thread(_timed, survey)
            if self.check_descriptors():  # without them, no file seems readable
                await self._retired.update(statuses)
                if statuses != self._statuses:
                    self._statuses = statuses
                    self._on_change()
            if statuses and test_dns_port is not None:
                self.set_condition(DNS_BLOCKED, await test_dns_port())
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
        by_name = {item.name: self._retired.without_lockout(item) for item in self._statuses}
        by_name[AGENT] = replace(by_name.get(AGENT, ProcessStatus(AGENT)), conditions=self.own_conditions())
        statuses = (replace(item, service=services.get(item.instance, item.instance)) for item in by_name.values())
        reported = [item for item in statuses if not item.is_healthy or (item.service and item.unit_state)]
        reported.sort(key=lambda item: (item.service not in unready, item.is_healthy))
        return tuple(reported[:PROCESSES_MAX])


def _timed(survey: Survey) -> tuple[Sequence[ProcessStatus], float]:
    started_s = time.thread_time()
    statuses = survey()
    return statuses, time.thread_time() - started_s
