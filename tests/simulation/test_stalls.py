"""Stalls cause no election, and delay the replacement of a lost leader only within their bounds.

These runs have the released timings and a healthy network. `scenario.py` mixes stalls with all other faults.
"""

from collections.abc import Callable
from functools import partial

import pytest

from raftstate.raft.core import Member, Members, RaftConfig, RaftCore
from raftstate.raft.messages import AppendEntries, Message, StallNotice, decode_message
from raftstate.raft.stalls import STALL_S_MAX, UNCOMMITTED_S_MAX
from tests.simulation.clients import SimClient
from tests.simulation.network import Network, NetworkMood
from tests.simulation.parts import Bugs, Tuning
from tests.simulation.referee import Referee
from tests.simulation.server import SimServer
from tests.simulation.stalls import stall
from tests.simulation.world import World

CONFIG = RaftConfig()
ELECTION_S = 2 * CONFIG.election_timeout_max_s + 0.1
"""Allows for one split vote."""
SEEDS = range(4)


class Cluster:
    """Servers that have elected a leader, and a client."""

    def __init__(self, seed: int, size: int = 3, core: type[RaftCore] = RaftCore) -> None:
        self.world = World(seed)
        self.referee = Referee(self.world)
        self.network = Network(self.world, self._deliver)
        self.network.mood = NetworkMood(ordered=True)
        self.drops: Callable[[str, str, Message], bool] = lambda source, target, message: False
        names = [f"s{number}" for number in range(size)]
        members = Members.of(Member(name, name) for name in names)
        tuning = Tuning(CONFIG, snapshot_entries=10_000, stall=0.0)
        self.servers = {
            name: SimServer(name, self.world, self.referee, self.network, tuning, members, Bugs(core=core))
            for name in names
        }
        self.referee.others = lambda name: [item.core for item in self.servers.values() if item.alive]
        for server in self.servers.values():
            server.start()
        SimClient("c", self.world, self.referee, self.servers, pace_s=0.1, wander=0.0)
        self.wait(2.0)
        self.term = max(self.referee.leaders)
        self.leader = self.servers[self.referee.leaders[self.term]]
        self.followers = [name for name in names if name != self.leader.name]

    def _deliver(self, source: str, target: str, data: bytes) -> None:
        if not self.drops(source, target, decode_message(data)):
            self.servers[target].deliver(source, data)

    def wait(self, seconds: float) -> None:
        self.world.run(self.world.now + seconds)

    def is_undisturbed(self) -> bool:
        return self.leader.core.is_leader and {server.core.term for server in self.servers.values()} == {self.term}

    def failover_s(self) -> float:
        """Run until there is a new leader, for at most 20 s."""
        began_at = self.world.now
        while max(self.referee.leaders) == self.term and self.world.now < began_at + 20:
            self.wait(0.01)
        return self.world.now - began_at


def survives_stalls(seed: int, core: type[RaftCore] = RaftCore) -> bool:
    """Stall the leader, all followers, and then any servers at overlapping times."""
    cluster = Cluster(seed, (3, 5)[seed % 2], core)
    rng = cluster.world.rng
    names = list(cluster.servers)
    for stalled in ([cluster.leader.name], cluster.followers, names, rng.sample(names, 2)):
        spread_s = rng.choice((0.0, 0.3, 3.0))
        for name in stalled:
            seconds = rng.choice((STALL_S_MAX, rng.uniform(0.1, STALL_S_MAX)))
            cluster.world.after(
                rng.random() * spread_s, partial(stall, cluster.world, cluster.servers[name], seconds)
            )
        cluster.wait(spread_s + STALL_S_MAX + 1)
    return cluster.is_undisturbed()


@pytest.mark.parametrize("seed", SEEDS)
def test_stalls_of_up_to_five_seconds_cause_no_election(seed: int) -> None:
    assert survives_stalls(seed)


FAULTS: dict[str, Callable[[Cluster], None]] = {
    "killed": lambda cluster: cluster.leader.crash(),
    "frozen": lambda cluster: cluster.leader.pause(30),
    "cut off": lambda cluster: cluster.network.partition([cluster.leader.name], cluster.followers, one_way=False),
    "unheard": lambda cluster: cluster.network.partition([cluster.leader.name], cluster.followers, one_way=True),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_leader_that_is_lost_during_a_stall_is_replaced_at_once(fault: str) -> None:
    for seed in SEEDS:
        cluster = Cluster(seed)
        stall(cluster.world, cluster.leader, STALL_S_MAX)
        cluster.wait(1.0)
        FAULTS[fault](cluster)
        assert cluster.failover_s() < ELECTION_S


def deaf_leader_s(seed: int, stall_s: float, core: type[RaftCore] = RaftCore) -> float:
    """Return how long a leader lasts that hears nothing, and stalls in every 0.4 s."""
    cluster = Cluster(seed, core=core)
    cluster.network.partition(cluster.followers, [cluster.leader.name], one_way=True)
    for number in range(50):
        cluster.world.after(0.4 * number, partial(stall, cluster.world, cluster.leader, stall_s))
    return cluster.failover_s()


@pytest.mark.parametrize("stall_s", [0.0, 0.2])
def test_a_leader_that_hears_nothing_cannot_blame_its_own_short_stalls(stall_s: float) -> None:
    for seed in SEEDS:
        assert deaf_leader_s(seed, stall_s) < CONFIG.election_timeout_max_s + stall_s + ELECTION_S


def test_a_longer_stall_is_not_waited_for() -> None:
    cluster = Cluster(0)
    stall(cluster.world, cluster.leader, 30)
    assert STALL_S_MAX < cluster.failover_s() < STALL_S_MAX + ELECTION_S


def stuck_leader_s(core: type[RaftCore] = RaftCore) -> float:
    """Return how long a leader lasts that stalls for most of the time, and whose entries never arrive."""
    cluster = Cluster(0, core=core)
    cluster.drops = lambda source, target, message: source == cluster.leader.name and type(message) is AppendEntries
    cluster.wait(1.0)
    assert cluster.leader.core.commit < cluster.leader.core.last_index
    for number in range(10):
        cluster.world.after(2.2 * number, partial(stall, cluster.world, cluster.leader, 2.0))
    return 1.0 + cluster.failover_s()


def test_a_stalling_leader_that_commits_nothing_is_replaced() -> None:
    assert UNCOMMITTED_S_MAX < stuck_leader_s() < UNCOMMITTED_S_MAX + 1.0 + ELECTION_S


def test_a_leader_that_commits_nothing_stops_waiting_for_stalled_followers() -> None:
    cluster = Cluster(0)
    cluster.drops = lambda source, target, message: type(message) is AppendEntries
    cluster.wait(UNCOMMITTED_S_MAX - 2.0)
    for name in cluster.followers:
        stall(cluster.world, cluster.servers[name], STALL_S_MAX)
    cluster.wait(1.5)
    assert cluster.leader.core.is_leader
    cluster.wait(3.0)
    assert not cluster.leader.core.is_leader


def test_a_notice_confirms_no_read_and_extends_no_lease() -> None:
    cluster = Cluster(0)
    for name in cluster.followers:
        stall(cluster.world, cluster.servers[name], 3.0)
    cluster.wait(1.0)
    reads: list[int | None] = []
    cluster.leader.read(lease=True, done=lambda index, error: reads.append(index))
    cluster.wait(1.9)
    assert (reads, cluster.leader.core.lease_valid()) == ([], False)
    assert cluster.leader.core.follower_stall_s() == pytest.approx(2.9, abs=0.15)
    cluster.wait(0.3)
    assert reads[0] is not None
    cluster.wait(STALL_S_MAX)
    assert cluster.leader.core.follower_stall_s() == 0.0


@pytest.mark.parametrize("older", [1, 2])
def test_followers_without_notices_depose_a_stalled_leader_only_as_a_majority(older: int) -> None:
    cluster = Cluster(0)
    names = set(cluster.followers[:older])
    cluster.drops = lambda source, target, message: type(message) is StallNotice and bool({source, target} & names)
    stall(cluster.world, cluster.leader, 3.0)
    cluster.wait(4.0)
    assert cluster.is_undisturbed() == (older == 1)
    assert sum(server.core.is_leader for server in cluster.servers.values()) == 1


class ForgetsItsOwnStall(RaftCore):
    def _has_lost_quorum(self, now: float) -> bool:
        self.stall_notice_sent_at = lambda: float("-inf")
        return super()._has_lost_quorum(now)


class IgnoresItsFollowers(RaftCore):
    def _wait_for_follower(self, peer: str, now: float) -> None: ...


class ExcusesEveryStall(RaftCore):
    def _has_lost_quorum(self, now: float) -> bool:
        self._quorum_awaited_s = 0.0
        return super()._has_lost_quorum(now)


class NeedsNoCommit(RaftCore):
    def _commit_due_at(self) -> float:
        return float("inf")


def test_planted_bugs_are_caught() -> None:
    assert not survives_stalls(0, ForgetsItsOwnStall)
    assert not survives_stalls(0, IgnoresItsFollowers)
    assert deaf_leader_s(0, 0.2, ExcusesEveryStall) > UNCOMMITTED_S_MAX
    assert stuck_leader_s(NeedsNoCommit) > 20
