"""Applies Consul's ``limits.request_limits``, ``limits.rpc_rate`` and ``performance.raft_multiplier``."""

from __future__ import annotations

import asyncio
import logging
import time
from contextlib import suppress
from contextvars import ContextVar

from node.backend.fairness.scheduler import scheduler
from node.backend.fairness.usage import Party
from node.backend.interface import WAIT_S_MAX, Backend
from node.backend.overload.rate import SharedRate
from node.config.settings import ClusterConfig
from node.errors import NodeError, Throttled
from proxy.net.jobs import rounds
from raftstate.metrics import counter
from raftstate.model.rows.new_defaults import AGENT_LIMITS

log = logging.getLogger("lictor.limits")

READ_RATE = "read_rate"
WRITE_RATE = "write_rate"
RPC_RATE = "rpc_rate"
BURST_S = 10.0
"""A server's limits allow a burst of the requests for this time."""
LOG_INTERVAL_S = 10.0
RETRY_S = 0.5
_EXEMPT = frozenset({"SessionRenew", "session.info", "acl.resolve"})
"""A limit must not cost anyone a lock, or delay a revocation."""

is_limited: ContextVar[bool] = ContextVar("is_limited", default=False)
"""Whether this task serves a request that rate limits apply to. An agent's own reads and diagnoses are exempt."""

_EXCEEDED = counter(
    "lictor_request_limit_exceeded_total",
    "Requests above a configured rate limit, by limit and mode.",
    "limit",
    "mode",
)


class ConfiguredLimits:
    """The limits of one node. They have no effect until `follow_choice` finds that the cluster has adopted them."""

    def __init__(self, config: ClusterConfig, node: str, *, is_server: bool) -> None:
        self._node = node
        self._is_server = is_server
        self._is_adopted = False
        self._is_configured = asyncio.Event()
        self._logged_at = float("-inf")
        self.configure(config)

    def configure(self, config: ClusterConfig) -> None:
        """Use the settings of a new configuration."""
        settings = config.request_limits
        self._mode = settings.mode
        self._multiplier = config.raft.multiplier if self._is_server else 1
        rates = {RPC_RATE: SharedRate(settings.rpc_rate, settings.rpc_max_burst)}
        if self._is_server and settings.mode != "disabled":
            for name, per_s in ((READ_RATE, settings.read_rate), (WRITE_RATE, settings.write_rate)):
                rates[name] = SharedRate(per_s, max(1.0, per_s * BURST_S))
        self._rates = {name: rate for name, rate in rates.items() if rate.per_s >= 0}
        if self._rates or self._multiplier != 1:
            self._is_configured.set()

    @property
    def is_limiting(self) -> bool:
        """Whether any rate is limited."""
        return self._is_adopted and bool(self._rates)

    def raft_multiplier(self) -> float:
        """Return the factor for Raft's election timeouts."""
        return self._multiplier if self._is_adopted else 1

    def admit(self, party: Party, limit: str) -> None:
        """Count a request against a limit. Raises Throttled."""
        rate = self._rates.get(limit)
        if rate is None or not self._is_adopted or party.query in _EXEMPT:
            return
        now = time.monotonic()
        if rate.admits(party, now):
            return
        mode = "enforcing" if limit == RPC_RATE else self._mode
        _EXCEEDED.labels(limit, mode).add()
        text = f"rate limit exceeded: {limit} on {self._node} is {rate.per_s:g} per second"
        if now - self._logged_at >= LOG_INTERVAL_S:
            self._logged_at = now
            log.warning("limits: %s (%s), by %s from %s", text, mode, party.query, party.node)
        if mode == "enforcing":
            scheduler().ledger.of(party).rejected += 1
            raise Throttled(f"{text}; retry later")

    async def follow_choice(self, backend: Backend) -> None:
        """Once a limit is configured, track whether the cluster has adopted `AGENT_LIMITS`. Runs forever."""
        await self._is_configured.wait()
        index = 0
        for _ in rounds():
            with suppress(NodeError):
                result = await backend.query("config.new_defaults", mode="stale", min_index=index, wait_s=WAIT_S_MAX)
                self._is_adopted = AGENT_LIMITS.name in result.decode(list[str])
                if not self._is_adopted and result.index != index and await _is_initialized(backend):
                    log.warning("limits: %s: %s", AGENT_LIMITS.former_behavior, AGENT_LIMITS.remedy)
                index = result.index
                continue
            await asyncio.sleep(RETRY_S)


async def _is_initialized(backend: Backend) -> bool:
    """Whether the cluster has a CA. A new cluster records its defaults before that."""
    return (await backend.query("connect.roots", mode="stale")).index > 1
