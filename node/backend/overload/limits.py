"""Applies Consul's ``limits.request_limits``, ``limits.rpc_rate`` and ``performance.raft_multiplier``."""

import logging
import time
from contextvars import ContextVar

from node.backend.fairness.scheduler import scheduler
from node.backend.fairness.usage import Party
from node.backend.overload.rate import SharedRate
from node.config.settings import ClusterConfig
from node.errors import Throttled
from raftstate.metrics import counter

log = logging.getLogger("lictor.limits")

READ_RATE = "read_rate"
WRITE_RATE = "write_rate"
RPC_RATE = "rpc_rate"
BURST_S = 10.0
"""A server's limits allow a burst of the requests for this time."""
LOG_INTERVAL_S = 10.0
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
    """The limits of one node."""

    def __init__(self, config: ClusterConfig, node: str, *, is_server: bool) -> None:
        self._node = node
        self._is_server = is_server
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

    @property
    def is_limiting(self) -> bool:
        """Whether any rate is limited."""
        return bool(self._rates)

    def raft_multiplier(self) -> float:
        """Return the factor for Raft's election timeouts."""
        return self._multiplier

    def admit(self, party: Party, limit: str) -> None:
        """Count a request against a limit. Raises Throttled."""
        rate = self._rates.get(limit)
        if rate is None or party.query in _EXEMPT:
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
