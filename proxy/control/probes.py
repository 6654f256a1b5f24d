"""The probes that a sidecar sends for ``lictor why``, and the health checks that it runs for the agent."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence

from proxy.clusters.gateway_dialer import paths_to
from proxy.clusters.local_app import probe_app
from proxy.clusters.probe import probe_instances
from proxy.config.configuration import Configuration
from proxy.net.reachable import start_polls
from proxy.net.tasks import Tasks
from raftstate.model.proxy.host_partition import is_cut_off
from raftstate.model.proxy.sidecar import Endpoint, ProbeReport, ProbeRequest, ProbeResult
from raftstate.model.values.address import LOOPBACK, host_port
lazy from proxy.net.namespace import NamespaceLink


class Prober:
    """Sends a sidecar's probes, with the same certificate and trust bundle as its real calls."""

    def __init__(
        self,
        config: Configuration,
        run_check: Callable[[str, str], Awaitable[ProbeResult]],
        namespace: NamespaceLink | None = None,
    ) -> None:
        """``run_check`` runs an encoded health check against the app's address. ``namespace``: the app's network."""
        self._config = config
        self._run_check = run_check
        self._namespace = namespace
        self._reports: list[ProbeReport] = []
        self._app_polls = start_polls()
        self._tasks = Tasks("probes")
        self.on_outcome: Callable[[], None] = lambda: None
        """Called when a result is ready for the agent."""

    def start(self, requests: Sequence[ProbeRequest]) -> None:
        """Send probes in the background."""
        for request in requests:
            self._tasks.spawn(self._probe(request))

    async def _probe(self, request: ProbeRequest) -> None:
        config = self._config
        results: tuple[ProbeResult, ...]
        if request.app:
            results = (await self._wait_for_app(request.wait_s),)
        elif request.check:
            address = config.self.local_address if config.self is not None else LOOPBACK
            results = (await self._run_check(request.check, address),)
        elif config.leaf is None:
            results = (ProbeResult("certificate", "the caller's sidecar has no certificate yet"),) * len(
                request.callees
            )
        else:
            paths = paths_to(request.callees, config.upstreams)
            results = await probe_instances(
                config.leaf, config.roots, request.callees, config.revoked, config.linked_trust, paths
            )
            results = tuple(map(self._unless_cut_off, request.callees, results, strict=True))
        self._reports.append(ProbeReport(request.id, results))
        self.on_outcome()

    def _unless_cut_off(self, callee: Endpoint, result: ProbeResult) -> ProbeResult:
        """A probe has its own connection, which a simulated partition does not stop."""
        if not is_cut_off(callee, self._config.cut_off):
            return result
        return ProbeResult("timeout", "no response (simulated partition)", host_port(callee.address, callee.port))

    async def _wait_for_app(self, wait_s: float) -> ProbeResult:
        """Probe the app until it listens, for at most this time."""
        deadline = time.monotonic() + wait_s
        while True:
            result = await probe_app(self._config, self._namespace)
            if not result.cause or time.monotonic() >= deadline:
                return result
            await asyncio.sleep(self._app_polls.next_s())

    def take_results(self) -> tuple[ProbeReport, ...]:
        """Return and clear the queued results."""
        reports = tuple(self._reports)
        self._reports.clear()
        return reports

    async def close(self) -> None:
        """Cancel the probes in flight."""
        await self._tasks.close()
