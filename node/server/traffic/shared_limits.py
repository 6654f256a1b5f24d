"""Divides shared rate limits among sidecars or gateways. Runs on the leader, which tracks the demand at each.

Suppose that two gateways enforce one limit of 100 requests per second, and a client sends 300 to the first and 100
to the second. The gateways report that demand to the leader, which assigns shares in proportion: about 75 and 25.
Each gateway then decides locally, so no request waits for a rate limit service.
"""

import asyncio

import msgspec

from node.backend.protocol.operator_rpcs import LimitAllocation, ShareLimits
from node.server.traffic.limit_shares import LimitShares
from raftstate.model.proxy.request_limits import LimitShare

REPORT_INTERVAL_S = 0.5
REPORTS_PER_S_MAX = 500
"""The maximum total rate of reports. With more agents, each reports less often."""
EXPIRY_INTERVAL_S = 5.0


class SharedLimits:
    """The shares of all limits, in memory only. A new leader rebuilds them from the next reports."""

    def __init__(self) -> None:
        self._shares = LimitShares()
        self._agents: dict[str, float] = {}
        """The time of each agent's last report."""
        self._pruned_at = 0.0

    async def run(self, request: ShareLimits) -> LimitAllocation:
        """Record an agent's report; return the shares of its sidecars."""
        now = asyncio.get_running_loop().time()
        if now >= self._pruned_at + EXPIRY_INTERVAL_S:
            self._pruned_at = now
            self._shares.forget(now)
            self._agents = {node: at for node, at in self._agents.items() if at > now - 2 * EXPIRY_INTERVAL_S}
        self._agents[request.node] = now
        workers = {
            (sidecar, worker): [demand for demand in sidecar_report.demands if demand.worker == worker]
            for sidecar, sidecar_report in request.proxies.items()
            for worker in {demand.worker for demand in sidecar_report.demands} or {0}
        }
        for (sidecar, worker), demands in workers.items():
            self._shares.record(f"{request.node}/{sidecar}/{worker}", request.proxies[sidecar].limits, demands, now)
        shares: dict[str, tuple[LimitShare, ...]] = {}
        for sidecar, worker in workers:
            allocation = self._shares.of(f"{request.node}/{sidecar}/{worker}", request.proxies[sidecar].limits, now)
            worker_shares = (msgspec.structs.replace(item, worker=worker) for item in allocation)
            shares[sidecar] = (*shares.get(sidecar, ()), *worker_shares)
        return LimitAllocation(shares=shares, every_s=max(REPORT_INTERVAL_S, len(self._agents) / REPORTS_PER_S_MAX))
