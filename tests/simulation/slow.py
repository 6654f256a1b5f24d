"""One run of a slow cluster, which must make progress by deadlines that are derived from its speeds.

A seed selects slow disks, narrow or long links, and recurring stalls. They last for the whole run. Half of the runs
begin with the faults of `faults.py`. Then the cluster has to get through some of the `EPISODES`.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from raftstate.raft.core import Member, Members, RaftConfig, RaftCore
from raftstate.raft.stalls import UNCOMMITTED_S_MAX
from raftstate.state.snapshot import CHUNK_BYTES
from tests.simulation.clients import SimClient
from tests.simulation.faults import Faults
from tests.simulation.links import BUFFER_BYTES, RECORD_BYTES, NarrowNetwork
from tests.simulation.network import NetworkMood
from tests.simulation.parts import Bugs, Tuning
from tests.simulation.referee import Referee
from tests.simulation.server import SimServer
from tests.simulation.stalls import stall
from tests.simulation.world import Violation, World
from tests.support.raft.machine import FrozenRegisters, RegisterMachine, command

CONFIG = RaftConfig(trailing_entries=5)
FAULTS_S = 6.0
STEP_S = 0.05
ATTEMPTS = 6
"""How many election attempts a deadline allows. Votes can split, so no number is certain to suffice."""
MBIT = 125_000.0
"""In bytes per second."""
LARGE_KEYS = 8
NO_SNAPSHOTS = 10**6


@dataclass(frozen=True)
class Speeds:
    """How slow a cluster is, and the deadlines that follow."""

    sync_s: float = 0.001
    """The slowest disk's longest sync."""
    sync_jitter: float = 0.05
    are_disks_equal: bool = True
    bytes_per_s: float = 1000 * MBIT
    latency_s: float = 0.0
    """One way."""
    stall_s: float = 0.0
    stall_period_s: float = 4.0
    value_bytes: int = 100_000
    """The size of a large write."""

    @classmethod
    def draw(cls, rng: random.Random) -> Speeds:
        stall_s = rng.choice((0.0, 0.0, 0.3, 1.2, 3.0))
        speeds = cls(
            sync_s=rng.choice((0.001, 0.001, 0.15, 0.4, 0.4, 1.5, 4.0)),
            sync_jitter=rng.choice((0.05, 1.0)),
            are_disks_equal=rng.random() < 0.6,
            bytes_per_s=rng.choice((1000, 10, 10, 2, 0.6)) * MBIT,
            latency_s=rng.choice((0.0, 0.0, 0.0, 0.05, 0.4, 1.0)),
            stall_s=stall_s,
            stall_period_s=max(1.0, stall_s * rng.uniform(3, 5)),
            value_bytes=rng.choice((30_000, 100_000, 500_000)),
        )
        commit_s = speeds.exchange_s + (speeds.value_bytes + BUFFER_BYTES) / speeds.bytes_per_s
        # A leader that needs longer than that for one commit is replaced if it stalls, by design.
        return speeds if commit_s < UNCOMMITTED_S_MAX else replace(speeds, stall_s=0.0)

    @property
    def exchange_s(self) -> float:
        """A round trip in which the receiver ends one sync and does another, and both ends stall."""
        return 2 * self.latency_s + 2 * self.sync_s + 2 * self.stall_s + CONFIG.heartbeat_s

    @property
    def election_s(self) -> float:
        """Each attempt is a timeout, a pre-vote and a vote."""
        return ATTEMPTS * (CONFIG.election_timeout_max_s + 2 * self.exchange_s)

    def transfer_s(self, log_bytes: int = 0, snapshot_bytes: int = 0) -> float:
        """Finding a follower's position, sending the data with one exchange per window, and committing it."""
        exchanges = 4 + log_bytes // CONFIG.inflight_bytes_max
        if snapshot_bytes:
            exchanges += 3 + snapshot_bytes // (CONFIG.snapshot_chunks_inflight * CHUNK_BYTES)
        return (log_bytes + snapshot_bytes + BUFFER_BYTES) / self.bytes_per_s + exchanges * self.exchange_s


class LargeRegisters(RegisterMachine):
    """Its snapshots have chunks of the real size, and do not grow when a large value is overwritten."""

    def apply(self, index: int, data: bytes) -> Any:
        applied = super().apply(index, data)
        if len(applied.value) > RECORD_BYTES:
            self.requests.popitem()  # large writes are never retried
        return applied

    def snapshot(self) -> FrozenRegisters:
        return FrozenRegisters(b"".join(super().snapshot()), CHUNK_BYTES)


def _ignore(*_: object) -> None: ...


def _has(core: RaftCore, index: int, term: int) -> bool:
    return index <= core.first_index or core.term_at(index) == term


def _missing(target: SimServer, source: SimServer) -> tuple[int, int]:
    """Return how many bytes of the source's log and snapshot the target lacks."""
    core = source.core
    entries = core.entries(core.first_index + 1, core.last_index)
    log_bytes = sum(len(data) for data, index, term in entries if not _has(target.core, index, term))
    if target.core.last_index >= core.first_index:
        return log_bytes, 0
    return log_bytes, sum(map(len, source.machine.snapshot()))


class SlowScenario:
    """`speeds`, `episodes` and `size` replace what the seed selects. With `episodes`, there are no other faults."""

    def __init__(
        self,
        seed: int,
        bugs: Bugs | None = None,
        *,
        verbose: bool = False,
        speeds: Speeds | None = None,
        episodes: list[str] | None = None,
        size: int | None = None,
    ) -> None:
        self.seed = seed
        self.world = world = World(seed, verbose=verbose)
        rng = world.rng
        self.speeds = speeds = speeds or Speeds.draw(rng)
        self._has_faults = episodes is None and rng.random() < 0.5
        self._episodes = episodes or [name for name in EPISODES if rng.random() < 0.4]
        self.referee = Referee(world)
        self.servers: dict[str, SimServer] = {}
        self.network = NarrowNetwork(world, self.servers, speeds.bytes_per_s, speeds.latency_s)
        self.network.mood = NetworkMood(ordered=True)
        names = [f"s{number}" for number in range(1, (size or rng.choice((3, 3, 3, 5))) + 1)]
        members = Members.of(Member(name, name) for name in names)
        self._tuning = Tuning(CONFIG, LargeRegisters, snapshot_entries=NO_SNAPSHOTS, segment_bytes=1 << 20, stall=0.0)
        self._tuning.sync_jitter = speeds.sync_jitter
        for name in names:
            server = SimServer(name, world, self.referee, self.network, self._tuning, members, bugs or Bugs())
            share = 1.0 if speeds.are_disks_equal else rng.choice((0.01, 0.3, 1.0))
            server.sync_s = share * speeds.sync_s / (1 + 0.3 * speeds.sync_jitter)
            self.servers[name] = server
        self.referee.others = lambda name: [server.core for server in self._running() if server.name != name]
        for server in self.servers.values():
            server.start()
        pace_s = 0.2 + speeds.exchange_s / 4
        patience_s = 3 * speeds.exchange_s
        self.clients = [
            SimClient("c", world, self.referee, self.servers, pace_s=pace_s, wander=0.1, patience_s=patience_s)
        ]
        self._writes = 0
        self._backlog_ends_at = 0.0
        """When the links have carried what the faults left in them. Lost or reordered messages cause resends."""
        world.note("run", f"{speeds}, faults: {self._has_faults}, {self._episodes}")
        if speeds.stall_s:
            world.after(rng.random() * speeds.stall_period_s, partial(self._stall, all_servers=rng.random() < 0.3))

    def play(self) -> None:
        """Raises Violation, or whatever broke."""
        if self._has_faults:
            self._suffer_faults()
        self._expect_write("at the start", self.speeds.election_s)
        for name in self._episodes:
            self.world.note("run", name)
            self._settle()
            EPISODES[name](self)
        self.clients[0].stopping = True
        self._settle()
        self._check_states()

    # -- waiting ---------------------------------------------------------------------------------------------------

    def _running(self) -> list[SimServer]:
        return [server for server in self.servers.values() if server.alive]

    def _leader(self) -> SimServer | None:
        leaders = [server for server in self._running() if server.core.is_leader]
        return max(leaders, key=lambda server: server.core.term, default=None)

    def _stable_leader(self) -> SimServer:
        """Return the leader, after its current stall."""
        leader = self._leader()
        if leader is None:
            raise Violation(f"progress: the leader was lost without a fault, with {self.speeds}")
        if leader.paused_until > self.world.now:
            self.world.run(leader.paused_until)
        return leader

    def _wait(self, seconds: float) -> None:
        self.world.run(self.world.now + seconds)

    def _expect(self, what: str, condition: Callable[[], bool], within_s: float) -> None:
        began_at = self.world.now
        terms = max(server.core.term for server in self._running())
        while not condition():
            if self.world.now > began_at + within_s:
                terms = max(server.core.term for server in self._running()) - terms
                raise Violation(f"progress: no {what} within {within_s:.1f} s and {terms} terms, with {self.speeds}")
            self._wait(STEP_S)
        self.world.note("run", f"{what} after {self.world.now - began_at:.1f} of {within_s:.1f} s")

    def _propose(self, leader: SimServer, size: int, done: Callable[[Any, Any], None] = _ignore) -> None:
        self._writes += 1
        key = f"large{self._writes % LARGE_KEYS}" if size else "small"
        leader.write(command(f"w{self._writes}", key, "x" * size), done)

    def _expect_write(self, when: str, election_s: float = 0.0) -> None:
        """Offer one write to each leader, until one is acknowledged."""
        offered_in: set[int] = set()
        errors: list[Any] = []

        def is_written() -> bool:
            leader = self._leader()
            if leader is not None and leader.core.term not in offered_in and not leader.core.transferring:
                offered_in.add(leader.core.term)
                self._propose(leader, 0, lambda _value, error: errors.append(error))
            return None in errors

        self._expect(f"write {when}", is_written, election_s + self._catch_up_s())

    def _members(self) -> list[SimServer]:
        members = self._stable_leader().core.members
        return [server for server in self._running() if members.get(server.name)]

    def _settle(self) -> None:
        """Wait until the running members have applied what the leader has now."""
        goal = self._stable_leader().core.last_index
        members = self._members()
        self._expect("agreement", lambda: all(server.core.applied >= goal for server in members), self._catch_up_s())

    def _finish_compactions(self) -> None:
        """A returning server's limits are derived from what it lacks, and a compaction would change that."""
        while any(server.is_compacting for server in self._running()):
            self._wait(STEP_S)

    def _catch_up_s(self) -> float:
        """Return the time in which any running server must have sent another what that one lacks."""
        running = self._running()
        transfer_s = max(
            self.speeds.transfer_s(*_missing(target, source)) for target in running for source in running
        )
        return max(0.0, self._backlog_ends_at - self.world.now) + transfer_s

    def _check_states(self) -> None:
        members = self._members()
        leader = self._stable_leader().core
        self._expect(
            "end", lambda: {item.core.applied for item in members} == {leader.last_index}, self.speeds.transfer_s()
        )
        states = {item.name: (item.core.applied, item.machine.digest(), item.machine.registers) for item in members}
        self.referee.check_end(states, LargeRegisters())

    # -- faults ----------------------------------------------------------------------------------------------------

    def _stall(self, *, all_servers: bool) -> None:
        leader = self._leader()
        for server in self._running():
            if all_servers or server is leader:
                stall(self.world, server, self.speeds.stall_s)
        self.world.after(self.speeds.stall_period_s, partial(self._stall, all_servers=all_servers))

    def _suffer_faults(self) -> None:
        rng = self.world.rng
        self._wait(rng.random() * 4 * self.speeds.exchange_s)
        end_at = self.world.now + FAULTS_S + 2 * self.speeds.exchange_s
        faults = Faults(self.world, self.network, self.servers, [], end_at)
        kinds = [faults.crash, faults.crash_all, faults.partition, faults.isolate_leader, faults.cut_link]
        kinds += [faults.bad_network, faults.pause, faults.stall, faults.clocks, faults.transfer, faults.disk_trouble]
        while self.world.now < end_at:
            if (leader := self._leader()) is not None and rng.random() < 0.3:
                self._propose(leader, self.speeds.value_bytes)
            rng.choice(kinds)()
            self._wait(rng.random() * 2)
        self.network.heal()
        self.network.mood = NetworkMood(ordered=True)
        for server in self.servers.values():
            server.calm()
        self._wait(2.0)  # for late messages
        self._backlog_ends_at = self.world.now + self.network.backlog_s
        for server in self.servers.values():
            server.revive()
        self._expect_write("after the faults", self.speeds.election_s)

    def _kill_followers(self, count: int) -> list[SimServer]:
        leader = self._stable_leader()
        victims = self.world.rng.sample([server for server in self._members() if server is not leader], count)
        for server in victims:
            server.crash()
        return victims

    # -- episodes --------------------------------------------------------------------------------------------------

    def freeze_leader(self) -> None:
        self._stable_leader().pause(1.5)
        self._wait(1.5)
        self._expect_write("after a frozen leader", self.speeds.election_s)

    def kill_leader(self) -> None:
        """Leave a bare majority, which needs the slowest of its servers."""
        leader = self._stable_leader()
        victims = [leader, *self._kill_followers(len(self.servers) // 2 - 1)]
        leader.crash()
        self._expect_write("after a killed leader", self.speeds.election_s)
        for server in victims:
            server.revive()

    def write_in_bulk(self) -> None:
        """Fill all links. Slowness alone must not cost the leader its term."""
        leader = self._stable_leader()
        term = leader.core.term
        for _ in range(self._large_writes()):
            self._propose(leader, self.speeds.value_bytes)
        self._expect_write("behind large writes")
        self._settle()
        if max(server.core.term for server in self._running()) != term:
            raise Violation(f"progress: large writes caused an election, with {self.speeds}")

    def transfer_leadership(self) -> None:
        leader = self._stable_leader()
        errors: list[Any] = []
        self._propose(leader, 0)
        leader.operate(lambda core: core.transfer(None, errors.append))
        self._expect("end of the transfer", lambda: not leader.core.transferring, self.speeds.election_s)
        self._wait(2 * self.speeds.exchange_s)  # the target may campaign after the leader has given up
        self._expect_write("after a transfer", self.speeds.election_s)

    def _large_writes(self) -> int:
        """Return how many large values keep a link busy for about 10 s; they are at most 3 MB."""
        return max(2, int(min(10 * self.speeds.bytes_per_s, 3e6) / self.speeds.value_bytes))

    def catch_up_from_log(self) -> None:
        self._catch_up(self._fall_behind())

    def catch_up_from_snapshot(self) -> None:
        """The leader keeps writing and compacting while it sends its snapshot."""
        self._tuning.snapshot_entries = 3
        follower = self._fall_behind()
        leader = self._stable_leader()
        for _ in range(2 * CONFIG.trailing_entries):
            self._propose(leader, 0)
        self._settle()
        self._finish_compactions()
        self._catch_up(follower)

    def _fall_behind(self) -> SimServer:
        (follower,) = self._kill_followers(1)
        for _ in range(self._large_writes()):
            self._propose(self._stable_leader(), self.speeds.value_bytes)
        self._settle()
        return follower

    def _catch_up(self, follower: SimServer) -> None:
        """Start a follower. Sometimes no write can commit until it has caught up."""
        leader = self._stable_leader()
        is_needed = self.world.rng.random() < 0.5
        others = self._kill_followers(len(self.servers) // 2) if is_needed else []
        self.network.bulk_bytes.clear()
        follower.revive()
        missing = _missing(follower, leader)
        size = sum(missing)
        began_at = self.world.now
        election_s = self.speeds.election_s if is_needed else 0.0

        def has_applied(goal: int) -> bool:
            sent = self.network.bulk_bytes[follower.name]
            small_writes = 2000 * (1 + self.world.now - began_at)
            if sent > 2 * size + small_writes:
                raise Violation(f"progress: {sent} bytes were sent for {size} bytes of data, with {self.speeds}")
            return follower.core.applied >= goal

        within_s = election_s + self.speeds.transfer_s(*missing)
        self._expect("catching up", partial(has_applied, leader.core.commit), within_s)
        # What was written meanwhile must come from the log. A second snapshot would be outdated in its turn.
        log_bytes, _ = _missing(follower, leader)
        within_s = election_s + self.speeds.transfer_s(log_bytes)
        self._expect("catching up with later writes", partial(has_applied, leader.core.commit), within_s)
        self._expect_write("after catching up", election_s)
        self._tuning.snapshot_entries = NO_SNAPSHOTS
        self._finish_compactions()
        for server in others:
            server.revive()

    def shrink_to_one(self) -> None:
        """Remove the followers but one. Then the leader removes itself, and that entry is lost."""
        leader = self._stable_leader()
        other, *leaving = [server for server in self._members() if server is not leader]
        for server in leaving:
            leader.operate(partial(_remove, server.name))
            self._expect_write("after a removal")
            server.crash()
        self._stable_leader()
        self.network.partition([leader.name], [other.name], one_way=False)
        leader.operate(partial(_remove, leader.name))
        self._expect("step down", lambda: not leader.core.is_leader, self.speeds.election_s)
        self._wait(self.speeds.latency_s + STEP_S)
        self.network.heal()
        self._expect("leader", lambda: other.core.is_leader, 2 * self.speeds.election_s)
        self._expect_write("after the leader's removal")


def _remove(server: str, core: RaftCore) -> None:
    core.change_members(lambda members: members.without(server), _ignore)


EPISODES: dict[str, Callable[[SlowScenario], None]] = {
    "freeze the leader": SlowScenario.freeze_leader,
    "kill the leader": SlowScenario.kill_leader,
    "write in bulk": SlowScenario.write_in_bulk,
    "transfer leadership": SlowScenario.transfer_leadership,
    "catch up from the log": SlowScenario.catch_up_from_log,
    "catch up from a snapshot": SlowScenario.catch_up_from_snapshot,
    "shrink to one": SlowScenario.shrink_to_one,
}
