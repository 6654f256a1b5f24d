"""Node failure detection: finds agents that missed their deadline. The current time is passed in.

An agent sends a heartbeat to any server, which forwards it to the leader; only the leader keeps deadlines. A new
leader gives every agent a full deadline once, so that an election does not mark nodes as failed. Deadlines are
extended while a server is overloaded, and while agents that were lost together are coming back.
"""

import heapq
import time
from collections.abc import Collection, Iterable

from raftstate.model.rows.catalog import CRITICAL, SERF_HEALTH
from raftstate.state.store import Store

DEAD_OUTPUT = "Agent not live or unreachable"

HEARTBEATS_PER_S = 1000.0
"""Heartbeats per second that one server handles; with more agents, each sends them less often."""
HEARTBEATS_PER_TTL = 2.5
"""The minimum number of heartbeats per TTL, so that one can be lost."""
PAUSE_FACTOR = 200
PAUSE_S_MAX = 1.0
"""The pause between reads: a multiple of the last read's duration (so reads use 0.5% of a core), and its maximum."""
STEP_S_MAX = 0.5
"""How much of a stall counts against a deadline: twice the interval at which the leader checks them."""


def heartbeat_interval_s(agents: int, servers: int, ttl_s: float) -> float:
    """Return an agent's heartbeat interval in seconds, given the number of agents and servers."""
    return min(agents / max(1, servers) / HEARTBEATS_PER_S, ttl_s / HEARTBEATS_PER_TTL)


class RunningClock:
    """A clock that stands still while this process is stalled. It must be read at least every ``step_s_max``."""

    def __init__(self, step_s_max: float) -> None:
        self._step_s_max = step_s_max
        self._read_at = 0.0
        self._running_s = 0.0

    def read(self, now: float) -> float:
        """Return for how long the process has been able to serve requests."""
        self._running_s += min(now - self._read_at, self._step_s_max)
        self._read_at = now
        return self._running_s


GRACE_S_MAX = 60.0


class GracePeriod:
    """Grace period for agents without heartbeats while servers are overloaded: they may be waiting to connect.

    Anyone on the network can overload a server, so the period is bounded: it ends after `GRACE_S_MAX`, and no
    new one starts until that much time has passed again.
    """

    def __init__(self, ttl_s: float) -> None:
        self._ttl_s = ttl_s
        self._since = float("-inf")
        self._until = float("-inf")

    def record_overload(self, now: float) -> None:
        """Record that a server is overloaded; the agents that it rejected may need time to reconnect."""
        if now >= self._until + GRACE_S_MAX:
            self._since = now
        if now - self._since <= GRACE_S_MAX:
            self._until = now + self._ttl_s

    def is_active(self, now: float) -> bool:
        """Whether an agent that missed its deadline gets an extension."""
        return now < self._until


class Deadlines:
    """Deadlines by name. A heartbeat is valid for `ttl_s`."""

    def __init__(self, ttl_s: float) -> None:
        self._ttl_s = ttl_s
        self._due: dict[str, float] = {}
        self._heap: list[tuple[float, str]] = []
        """May contain outdated deadlines for a name; only the one that matches `_due` counts."""

    def __len__(self) -> int:
        return len(self._due)

    def __contains__(self, name: str) -> bool:
        return name in self._due

    def renew(self, name: str, now: float, ttl_s: float | None = None) -> None:
        """Record a heartbeat: the deadline is `ttl_s` (or this object's) from now."""
        due = now + (self._ttl_s if ttl_s is None else ttl_s)
        self._due[name] = due
        heapq.heappush(self._heap, (due, name))
        if len(self._heap) > 64 + 4 * len(self._due):
            self._heap = [(due, name) for name, due in self._due.items()]
            heapq.heapify(self._heap)

    def reset(self, names: Iterable[str], now: float) -> None:
        """Give each of these names a full deadline, and drop all others. Called on becoming leader."""
        self._due.clear()
        self._heap.clear()
        for name in names:
            self.renew(name, now)

    def sync(self, names: set[str], now: float) -> None:
        """Sync with the catalog: drop names that are gone, and give new ones a full deadline."""
        for name in [tracked for tracked in self._due if tracked not in names]:
            del self._due[name]
        for name in names:
            if name not in self._due:
                self.renew(name, now)

    def remove(self, name: str) -> None:
        """Stop tracking a name."""
        self._due.pop(name, None)

    def due_before(self, time_s: float) -> set[str]:
        """Return the names whose deadline is earlier. It visits all names."""
        return {name for name, due in self._due.items() if due < time_s}

    def expired(self, now: float) -> list[str]:
        """Return the names whose deadline has passed, each once; a later heartbeat resumes tracking."""
        expired = []
        while self._heap and self._heap[0][0] <= now:
            due, name = heapq.heappop(self._heap)
            if self._due.get(name) == due:
                del self._due[name]
                expired.append(name)
        return expired


MISSING_MIN = 16
"""How many agents must be late at once for a mass reconnection."""
LATE_TTLS = 0.6
"""An agent is late after this share of its TTL without a heartbeat, which is more than any heartbeat interval."""
RETURN_GAP_TTLS = 2.0
"""A mass reconnection is over when no agent has returned for this many TTLs."""
RECONNECTION_S_MAX = 600.0


class MassReconnection:
    """The time in which many agents are looking for a server, as after a restart of the servers.

    It begins when many agents are late just after an election or an overload, and lasts while they keep returning.
    Only agents can cause or prolong it, so it needs no bound as short as that of `GracePeriod`.
    """

    def __init__(self, ttl_s: float) -> None:
        self._ttl_s = ttl_s
        self._missing: set[str] = set()
        self._expected_until = float("-inf")
        self._since = float("-inf")
        self._until = float("-inf")

    def expect(self, now: float) -> None:
        """Record an event that may have disconnected agents."""
        self._expected_until = now + self._ttl_s

    def observe(self, deadlines: Deadlines, now: float) -> None:
        """Look for agents that are late."""
        if self._is_settled(now):
            self._missing.clear()
        if now < self._expected_until:
            late = deadlines.due_before(now + (1 - LATE_TTLS) * self._ttl_s) - self._missing
            if len(late) >= MISSING_MIN:
                self._missing |= late
                self._prolong(now)

    def record_heartbeat(self, node: str, now: float) -> None:
        """Record a node's heartbeat."""
        if node in self._missing:
            self._missing.remove(node)
            self._prolong(now)

    def is_active(self, now: float) -> bool:
        """Whether an agent that missed its deadline gets an extension."""
        return now < self._until

    def _is_settled(self, now: float) -> bool:
        """Whether every deadline that was extended has passed."""
        return now >= self._until + self._ttl_s

    def _prolong(self, now: float) -> None:
        if self._is_settled(now):
            self._since = now
        if now - self._since <= RECONNECTION_S_MAX:
            self._until = now + RETURN_GAP_TTLS * self._ttl_s


RECENT_TERM_S = 60.0


class FailureDetector:
    """The leader's decision which agents have failed.

    It counts on a `RunningClock`, because the heartbeats of a stall are still unread in the sockets. A stall
    therefore postpones a deadline, but never starts it again.
    """

    def __init__(self, ttl_s: float) -> None:
        self._late_s = LATE_TTLS * ttl_s
        self._clock = RunningClock(STEP_S_MAX)
        self._deadlines = Deadlines(ttl_s)
        self._overload = GracePeriod(ttl_s)
        self._reconnection = MassReconnection(ttl_s)
        self._unheard: set[str] = set()
        """The nodes that have sent no heartbeat in this term."""
        self._started_s = 0.0
        self._checked_s = 0.0
        """When this term began, and when it last checked the deadlines, by the running clock."""
        self._checked_at = 0.0

    def start(self, nodes: Collection[str], now: float) -> None:
        """Begin to monitor these nodes, as a new leader.

        Each gets a full deadline. But one that was late throughout this server's recent term gets only the time
        after which it is late, so that frequent elections do not keep a dead node alive.
        """
        has_evidence = self._checked_s - self._started_s >= self._late_s and now - self._checked_at < RECENT_TERM_S
        suspects = sorted(self._unheard.intersection(nodes)) if has_evidence else []
        running_s = self._clock.read(now)
        self._deadlines.reset(nodes, running_s)
        for node in suspects:
            self._deadlines.renew(node, running_s, self._late_s)
        self._reconnection.expect(running_s)
        self._unheard = set(nodes)
        self._started_s = running_s
        self._checked_s = running_s

    def sync(self, nodes: set[str], now: float) -> None:
        """Monitor exactly these nodes."""
        self._deadlines.sync(nodes, self._clock.read(now))

    def record_heartbeat(self, node: str, now: float) -> None:
        """Record a node's heartbeat."""
        running_s = self._clock.read(now)
        self._unheard.discard(node)
        self._deadlines.renew(node, running_s)
        self._reconnection.record_heartbeat(node, running_s)

    def record_overload(self, now: float) -> None:
        """Record that a server is overloaded: agents with missing heartbeats may be waiting to connect to it."""
        running_s = self._clock.read(now)
        self._overload.record_overload(running_s)
        self._reconnection.expect(running_s)

    def failed(self, now: float, delay_s: float = 0.0) -> list[str]:
        """Return the nodes that have failed since the last call. Call it several times a second.

        ``delay_s``: for how long another server may have held up their heartbeats.
        """
        running_s = self._clock.read(now)
        self._checked_s = running_s
        self._checked_at = now
        self._reconnection.observe(self._deadlines, running_s)
        expired = self._deadlines.expired(running_s - delay_s)
        if not self._overload.is_active(running_s) and not self._reconnection.is_active(running_s):
            return expired
        for node in expired:
            self._deadlines.renew(node, running_s)
        return []


class MonitoredNodes:
    """The nodes monitored by heartbeats, grouped by check status.

    Reading thousands of nodes takes milliseconds, so the pause between reads grows with the duration of the last
    read.
    """

    def __init__(self) -> None:
        self.alive: set[str] = set()
        self.critical: set[str] = set()
        self._catalog_version: tuple[Store, int, int] | None = None
        self._next_read_at = 0.0

    def invalidate(self) -> None:
        """Force the next `refresh` to read the catalog."""
        self._catalog_version = None
        self._next_read_at = 0.0

    def refresh(self, store: Store, now: float) -> bool:
        """Read the catalog if it has changed and the last read is old enough; return whether it was read."""
        catalog_version = (store, store.changed_at(("nodes",)), store.changed_at(("checks",)))
        if now < self._next_read_at or (
            self._catalog_version is not None
            and self._catalog_version[0] is store
            and self._catalog_version == catalog_version
        ):
            return False
        started_at = time.perf_counter()
        self._catalog_version = catalog_version
        checks = store.checks.rows
        self.alive = set()
        self.critical = set()
        for node in store.nodes.rows:
            if (check := checks.get((node, SERF_HEALTH))) is not None:
                (self.critical if check.status == CRITICAL else self.alive).add(node)
        self._next_read_at = now + min(PAUSE_S_MAX, PAUSE_FACTOR * (time.perf_counter() - started_at))
        return True
