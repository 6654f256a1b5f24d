"""Three servers, the exchanges of messages between them, and what must hold after each step."""

import itertools
from collections import deque
from collections.abc import Callable, Iterator
from functools import cache
from typing import NamedTuple

from raftstate.raft.core import RaftCore
from raftstate.raft.interfaces import Entry
from tests.simulation.exhaustive.servers import NAMES, Input, States, View
from tests.simulation.world import Violation

ALL = (0, 1, 2)
"""A server is addressed by its position in `NAMES`."""
STEPS_MAX = 200
RECOVERY_HEARTBEATS = 5
RECOVERY_TIMEOUTS = 12
SYNC, WAIT, READ, CRASH = Input("sync"), Input("wait"), Input("read"), Input("crash")
TIME_OUT, HEARTBEAT = Input("time_out"), Input("heartbeat")


class Cluster(NamedTuple):
    """The servers' states, and as much of the past as the checks need."""

    servers: tuple[int, ...]
    committed: tuple[Entry, ...] = ()
    led_terms: frozenset[int] = frozenset()
    pending_read: tuple[int, int] | None = None
    """The server, and the index that was committed when the read began."""
    crashes: int = 0


class Rules:
    """The steps of a cluster. Each raises Violation if it breaks a guarantee."""

    def __init__(self, core_class: type[RaftCore]) -> None:
        self.states = States(core_class)
        self.views = self.states.views
        self._delivery: Callable[[int], tuple[int, Input]] = cache(self.delivery)
        self._extended = cache(_extended)
        self._recovered: set[Cluster] = set()

    def delivery(self, message: int) -> tuple[int, Input]:
        """Return the receiver of a message, and its input."""
        return NAMES.index(self.states.messages[message].target), Input("receive", message)

    def step(self, cluster: Cluster, at: int, event: Input) -> tuple[Cluster, tuple[int, ...]]:
        """Give one input to one server. Return the cluster, and the messages that were sent."""
        servers, committed, led_terms, pending_read, crashes = cluster
        before = servers[at]
        try:
            state, sent, reads = self.states.run(before, event)
        except Exception as error:
            raise Violation(f"the core raised {error!r}") from error
        if state != before:
            servers = (*servers[:at], state, *servers[at + 1 :])
            view = self.views[state]
            committed = self._extended(committed, view.committed)
            if view.leads and not self.views[before].leads:
                if view.term in led_terms:
                    raise Violation("two leaders in one term")
                led_terms |= {view.term}
            for server in servers:
                if self.views[server].lease_index < len(committed):
                    raise Violation("a leader has its lease, but lacks a committed entry")
        if event is READ:
            pending_read = (at, len(committed))
        if pending_read and pending_read[0] == at and (reads or event is CRASH):
            if any(index is not None and index < pending_read[1] for index in reads):
                raise Violation("a consistent read is stale")
            pending_read = None
        return Cluster(servers, committed, led_terms, pending_read, crashes + (event is CRASH)), sent

    def exchange(
        self, cluster: Cluster, at: int, event: Input, reachable: tuple[int, ...]
    ) -> Iterator[tuple[Cluster, tuple[int, ...]]]:
        """Yield each step, until the reachable servers have no message to handle and nothing to sync."""
        queue: deque[tuple[int, Input]] = deque()
        for _ in range(STEPS_MAX):
            cluster, sent = self.step(cluster, at, event)
            yield cluster, sent
            for message in sent:
                delivery = self._delivery(message)
                if delivery[0] in reachable:
                    queue.append(delivery)
            if queue:
                at, event = queue.popleft()
                continue
            unsynced = [server for server in reachable if self.views[cluster.servers[server]].needs_sync]
            if not unsynced:
                return
            at, event = unsynced[0], SYNC
        raise Violation("an exchange does not end")

    def aged(self, cluster: Cluster) -> Cluster:
        """Return the cluster after all timeouts and promises have passed."""
        return cluster._replace(servers=tuple(self.states.run(state, WAIT).state for state in cluster.servers))

    def check_recovery(self, cluster: Cluster) -> None:
        """On a healthy network, a leader must commit its whole log on all members, without a new election."""
        cluster = self.aged(cluster._replace(pending_read=None, crashes=0))
        passed = []
        for at in itertools.islice(itertools.cycle(ALL), RECOVERY_TIMEOUTS):
            if cluster in self._recovered:
                break
            passed.append(cluster)
            cluster, has_converged = self._run_leaders(cluster)
            if has_converged:
                break
            cluster = self.aged(self._exchange_among_all(self.aged(cluster), at, TIME_OUT))
        else:
            raise Violation("no leader is ever elected again")
        self._recovered.update(passed)

    def _run_leaders(self, cluster: Cluster) -> tuple[Cluster, bool]:
        """Send heartbeats until a leader has committed its log on all its members, or none is left."""
        for at in ALL:
            for beats in itertools.count():
                views = [self.views[state] for state in cluster.servers]
                if not views[at].leads:
                    break
                if _has_converged(views[at], views):
                    return cluster, True
                if beats == RECOVERY_HEARTBEATS:
                    raise Violation("a follower never catches up")
                cluster = self._exchange_among_all(cluster, at, HEARTBEAT)
        return cluster, False

    def _exchange_among_all(self, cluster: Cluster, at: int, event: Input) -> Cluster:
        *_, (cluster, _) = self.exchange(cluster, at, event, ALL)
        return cluster


def _has_converged(leader: View, views: list[View]) -> bool:
    members = [view for view in views if view.name in leader.members]
    return all((view.term, view.commit) == (leader.term, leader.last_index) for view in members)


def _extended(committed: tuple[Entry, ...], entries: tuple[Entry, ...]) -> tuple[Entry, ...]:
    """Return all entries that were ever committed, given those that one server holds for committed."""
    for entry in entries:
        index = entry[1]
        if index > len(committed):
            committed += (entry,)
        elif committed[index - 1] != entry:
            raise Violation("two entries are committed at one index")
    return committed
