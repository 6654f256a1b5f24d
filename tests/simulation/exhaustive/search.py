"""Visits every state of a profile, breadth first.

A state is a cluster and at most one delayed message. States that differ only in that message are handled together:
each cluster has a bit set of the messages that it can have delayed, and its other moves are computed once.
"""

import math
import time
from collections.abc import Callable, Iterator
from functools import cache
from typing import NamedTuple

from raftstate.raft.core import RaftCore
from tests.simulation.exhaustive.cluster import ALL, CRASH, HEARTBEAT, READ, TIME_OUT, Cluster, Rules
from tests.simulation.exhaustive.profiles import Profile
from tests.simulation.exhaustive.servers import NAMES, Input
from tests.simulation.world import Violation

_PARTITIONS = [[(at,), *((min(at, peer), max(at, peer)) for peer in ALL if peer != at), ALL] for at in ALL]
"""For each server, the groups that it can be in."""


class Move(NamedTuple):
    at: int
    event: Input
    reachable: tuple[int, ...]
    prelude: str
    """What happens just before."""


class _Arrival(NamedTuple):
    """A way to reach a cluster. `added` are the delayed messages that it brought first; `sent` those of its move."""

    before: Cluster
    move: Move
    added: int
    sent: int


class Result(NamedTuple):
    depth: int
    """All sequences of this many moves were tried."""
    states: int
    violation: str = ""
    moves: tuple[str, ...] = ()
    """A shortest way to the violation."""


class _Found(Exception):
    def __init__(self, violation: Violation, before: Cluster, move: Move) -> None:
        super().__init__(str(violation))
        self.before = before
        self.move = move


class Search:
    """One search. It stops at the first violation."""

    def __init__(self, profile: Profile, core_class: type[RaftCore] = RaftCore) -> None:
        self._profile = profile
        self._rules = Rules(core_class)
        self._views = self._rules.views
        self._start = Cluster(self._rules.states.initial)
        self._delayed = {self._start: 0}
        self._arrivals: dict[Cluster, list[_Arrival]] = {self._start: []}
        self._next_level = {self._start: 0}
        self._bits_of: Callable[[tuple[int, ...]], int] = cache(self._delayable_bits)
        self._is_in_bounds: Callable[[int], bool] = cache(self._check_bounds)
        self._leader_inputs = self._inputs(("write",), ("transfer", "add_or_remove", "reconnect"))
        self._common_inputs = self._inputs(("compact", "stall"), ())

    def run(self, depth_max: float = math.inf, cpu_s: float = math.inf) -> Result:
        stop_at = time.process_time() + cpu_s
        depth = 0
        while self._next_level and depth < depth_max:
            level, self._next_level = self._next_level, {}
            for cluster, delayed in level.items():
                if time.process_time() > stop_at:
                    return Result(depth, self._count())
                try:
                    self._expand(cluster, delayed, ALL if depth else (0,))  # by symmetry, a moves first
                except _Found as found:
                    return Result(depth, self._count(), str(found), self._moves_to(found))
            depth += 1
        return Result(depth, self._count())

    def _count(self) -> int:
        return sum(1 + delayed.bit_count() for delayed in self._delayed.values())

    # -- moves -----------------------------------------------------------------------------------------------------

    def _inputs(self, plain: tuple[str, ...], for_each_server: tuple[str, ...]) -> list[Input]:
        inputs = [Input(kind) for kind in plain] + [Input(kind, name) for kind in for_each_server for name in NAMES]
        return [event for event in inputs if event.kind in self._profile.inputs]

    def _expand(self, cluster: Cluster, delayed: int, movers: tuple[int, ...]) -> None:
        aged = self._rules.aged(cluster)
        for at in movers:
            for event in self._inputs_now(cluster, at):
                self._try(cluster, cluster, at, event, "", delayed)
            for event in self._inputs_later(cluster, at):
                self._try(cluster, aged, at, event, "later, ", delayed)
        for message in _set_bits(delayed):
            at, event = self._rules.delivery(message)
            self._try(cluster, cluster, at, event, "", 0)
            if self._may_read(cluster, at):  # this saves one level of the search
                reading, _ = self._rules.step(cluster, at, READ)
                self._try(cluster, reading, at, event, "during a read, ", 0)

    def _inputs_now(self, cluster: Cluster, at: int) -> Iterator[Input]:
        view = self._views[cluster.servers[at]]
        yield from self._common_inputs
        if view.leads:
            yield HEARTBEAT
            yield from self._leader_inputs
        elif view.is_timed_out:  # the others' promises may still hold
            yield TIME_OUT
        if self._may_read(cluster, at):
            yield READ
        if cluster.crashes < self._profile.crashes_max:
            yield CRASH

    def _inputs_later(self, cluster: Cluster, at: int) -> Iterator[Input]:
        """The inputs that are also tried after all timeouts have passed."""
        leads = self._views[cluster.servers[at]].leads
        if not leads or "time_out" in self._profile.inputs:
            yield TIME_OUT
        if leads and self._profile.renews_lease:
            yield HEARTBEAT
        yield from self._common_inputs

    def _may_read(self, cluster: Cluster, at: int) -> bool:
        return "read" in self._profile.inputs and self._views[cluster.servers[at]].leads and not cluster.pending_read

    def _try(self, before: Cluster, start: Cluster, at: int, event: Input, prelude: str, delayed: int) -> None:
        """Give an input to a server of `start`, in each partition. `delayed` are the messages that stay delayed."""
        for reachable in _PARTITIONS[at]:
            move = Move(at, event, reachable, prelude)
            try:
                has_sent = self._make_move(before, start, move, delayed)
            except Violation as violation:
                raise _Found(violation, before, move) from violation
            if not has_sent and not any(self._views[state].needs_sync for state in start.servers):
                return  # the partition makes no difference

    def _make_move(self, before: Cluster, start: Cluster, move: Move, delayed: int) -> bool:
        """Return whether a message was sent."""
        cluster = start
        sent_bits = 0
        has_sent = False
        for cluster, sent in self._rules.exchange(start, move.at, move.event, move.reachable):
            if sent:
                has_sent = True
                sent_bits |= self._bits_of(sent)
            if self._profile.interrupts:
                self._arrive(cluster, before, move, delayed, sent_bits)
        self._arrive(cluster, before, move, delayed, sent_bits)
        return has_sent

    def _arrive(self, cluster: Cluster, before: Cluster, move: Move, delayed: int, sent: int) -> None:
        known = self._delayed.get(cluster)
        added = (delayed | sent) & ~(known or 0)
        if known is None:
            if not all(map(self._is_in_bounds, cluster.servers)):
                return
            if self._profile.checks_recovery:
                self._rules.check_recovery(cluster)
        elif not added:
            return
        self._delayed[cluster] = (known or 0) | added
        self._next_level[cluster] = self._next_level.get(cluster, 0) | added
        self._arrivals.setdefault(cluster, []).append(_Arrival(before, move, added, sent))

    def _delayable_bits(self, sent: tuple[int, ...]) -> int:
        name = self._profile.delays
        messages = self._rules.states.messages
        return sum({1 << item for item in sent if name is not None and name in type(messages[item].message).__name__})

    def _check_bounds(self, state: int) -> bool:
        view, profile = self._views[state], self._profile
        return (
            view.term <= profile.term_max and view.last_index <= profile.index_max and view.round <= profile.round_max
        )

    # -- the report ------------------------------------------------------------------------------------------------

    def _moves_to(self, found: _Found) -> tuple[str, ...]:
        """Walk back to the start, on a way that also sends each message that a later move receives."""
        lines = [self._describe(found.move)]
        cluster = found.before
        needed = _received_bit(found.move)
        while needed or cluster != self._start:
            arrival = next(item for item in self._arrivals[cluster] if item.added & needed == needed)
            lines.append(f"{self._describe(arrival.move)} => {self._describe_servers(cluster)}")
            needed = (needed & ~arrival.sent) | _received_bit(arrival.move)
            cluster = arrival.before
        return tuple(reversed(lines))

    def _describe(self, move: Move) -> str:
        kind, argument = move.event
        if isinstance(argument, int):
            sent = self._rules.states.messages[argument]
            argument = f"{sent.message} from {sent.source}"
        reachable = "".join(NAMES[at] for at in move.reachable)
        return f"{move.prelude}{NAMES[move.at]}: {kind}{f' {argument}' if argument else ''}, among {reachable}"

    def _describe_servers(self, cluster: Cluster) -> str:
        views = [self._views[state] for state in cluster.servers]
        return "; ".join(
            f"{view.name} {'leads' if view.leads else 'in'} term {view.term}, log to {view.last_index}"
            for view in views
        )


def _received_bit(move: Move) -> int:
    return 1 << move.event.argument if isinstance(move.event.argument, int) else 0


def _set_bits(number: int) -> Iterator[int]:
    while number:
        lowest = number & -number
        yield lowest.bit_length() - 1
        number ^= lowest
