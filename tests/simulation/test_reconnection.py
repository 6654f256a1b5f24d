"""Failure detection while 5,000 agents reconnect, in virtual time.

The leader's detector, the servers' handshake queues and the agents' backoff are real. The network is a model.
"""

from functools import partial

import pytest

from node.agent.servers import server_link
from node.backend.rpc import listener
from node.backend.rpc.admission import HandshakeQueue, Lane
from node.config.settings import Liveness
from node.server.duties import liveness
from node.server.duties.leader_duties import TICK_S
from raftstate.backoff import Backoff
from tests.simulation.world import World

AGENTS = [f"agent-{number}" for number in range(5000)]
TTL_S = Liveness().node_ttl_s
INTERVAL_S = liveness.heartbeat_interval_s(len(AGENTS), 3, TTL_S)
ADMISSION_S = 0.05
"""What an agent's handshake and subscriptions cost a server. Three servers then need 83 s for all agents."""
PROMPTLY_S = TTL_S + 2 * TICK_S


class Server:
    """Admits one agent at a time."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._world = cluster, cluster.world
        self._queue = HandshakeQueue[str](waiting_max=listener.WAITING_MAX)
        self._is_busy, self._rejected_at = False, float("-inf")
        self.agents: set[str] = set()

    @property
    def is_overloaded(self) -> bool:
        now = self._world.now
        is_slow = self._queue.waited_s(now) > listener.OVERLOAD_WAIT_S
        return is_slow or now - self._rejected_at < listener.OVERLOAD_HOLD_S

    def offer(self, agent: str) -> bool:
        if self._queue.offer(agent, Lane.AGENT, self._world.now):
            self._rejected_at = self._world.now
            return False
        if not self._is_busy:
            self._admit_next()
        return True

    def _admit_next(self) -> None:
        admission = self._queue.next(self._world.now)
        self._is_busy = admission is not None
        if admission is not None:
            agent, ticket = admission
            self._queue.ended(ticket)
            self.agents.add(agent)
            self._world.after(ADMISSION_S, partial(self._cluster.beat, agent, self))
            self._world.after(ADMISSION_S, self._admit_next)


class Cluster:
    """Three servers with all agents connected, and a leader that records when it marks an agent as failed."""

    def __init__(self) -> None:
        self.world = world = World(1)
        self.servers = [Server(self) for _ in range(3)]
        self.alive, self.dead = set(AGENTS), set[str]()
        self.failed_at: dict[str, float] = {}
        self.is_flooded = False
        """Whether clients that are not agents overload a server."""
        self.reports_overload = True
        self._backoff = Backoff(server_link.OVERLOADED_S_MIN, server_link.OVERLOADED_S_MAX, random=world.rng.random)
        self.elect()
        for number, agent in enumerate(AGENTS):
            self.servers[number % 3].agents.add(agent)
            world.after(world.rng.uniform(0, INTERVAL_S), partial(self.beat, agent, self.servers[number % 3]))
        self._tick()
        self.run(2 * TTL_S)

    def run(self, duration_s: float) -> None:
        self.world.run(self.world.now + duration_s)

    def elect(self) -> None:
        self._detector = liveness.FailureDetector(TTL_S)
        self._detector.start(self.alive, self.world.now)

    def restart(self, *numbers: int, noticed_within_s: float = server_link.BACKOFF_S_MAX) -> None:
        for number in numbers:
            agents, self.servers[number].agents = sorted(self.servers[number].agents), set()
            self.servers[number] = Server(self)
            for agent in agents:
                self.world.after(self.world.rng.uniform(0, noticed_within_s), partial(self._dial, agent, 0))

    def until_all_are_connected(self) -> float:
        """Return how long that took."""
        started_at = self.world.now
        while self.alive.difference(self.dead, *(server.agents for server in self.servers)):
            self.run(1.0)
        return self.world.now - started_at

    def kill(self, count: int) -> float:
        """Kill agents silently; return how long it takes until all are marked as failed, and no others."""
        started_at = self.world.now
        self.dead.update(AGENTS[:count])
        while not self.dead <= self.failed_at.keys():
            assert self.world.now - started_at < 1000, "dead agents were not detected"
            self.run(TICK_S)
        assert self.failed_at.keys() == self.dead
        return max(self.failed_at.values()) - started_at

    def beat(self, agent: str, server: Server) -> None:
        if agent in server.agents and agent not in self.dead:
            self._detector.record_heartbeat(agent, self.world.now)
            self.world.after(INTERVAL_S * self.world.rng.uniform(0.8, 1.2), partial(self.beat, agent, server))

    def _dial(self, agent: str, failures: int) -> None:
        if agent not in self.dead and not any(server.offer(agent) for server in self.servers):
            self.world.after(self._backoff.delay_s(failures + 1), partial(self._dial, agent, failures + 1))

    def _tick(self) -> None:
        now = self.world.now
        if self.is_flooded or (self.reports_overload and any(server.is_overloaded for server in self.servers)):
            self._detector.record_overload(now)
        for agent in self._detector.failed(now):
            self.failed_at.setdefault(agent, now)
            self.alive.discard(agent)
        self.world.after(TICK_S, self._tick)


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


def test_a_restart_of_all_servers_fails_no_agent(cluster: Cluster) -> None:
    cluster.restart(0, 1, 2)
    cluster.elect()
    assert cluster.until_all_are_connected() > liveness.GRACE_S_MAX
    cluster.run(3 * TTL_S)
    assert len(cluster.failed_at) == 0
    assert cluster.kill(1) <= PROMPTLY_S, "detection is back to normal"


@pytest.mark.slow
def test_a_rolling_restart_fails_no_agent(cluster: Cluster) -> None:
    for number in range(3):
        cluster.restart(number)
        cluster.until_all_are_connected()
        cluster.run(30.0)
    assert len(cluster.failed_at) == 0


def test_returning_agents_are_not_failed_even_if_no_server_reports_overload(cluster: Cluster) -> None:
    cluster.reports_overload = False
    cluster.restart(0, 1, 2, noticed_within_s=20.0)
    cluster.elect()
    cluster.until_all_are_connected()
    assert len(cluster.failed_at) == 0


def test_a_reconnection_that_never_ends_does_not_hide_dead_agents_forever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(liveness, "RECONNECTION_S_MAX", 30.0)
    cluster = Cluster()
    cluster.reports_overload = False
    cluster.restart(0, 1, 2)
    cluster.elect()
    cluster.dead.add(AGENTS[0])
    cluster.run(30.0 + 4 * TTL_S)
    assert AGENTS[0] in cluster.failed_at


def test_agents_that_die_during_a_restart_are_failed_once_the_others_are_back(cluster: Cluster) -> None:
    cluster.restart(0, 1, 2)
    cluster.elect()
    cluster.dead.update(AGENTS[:100])
    cluster.until_all_are_connected()
    assert cluster.kill(100) <= 2 * TTL_S + PROMPTLY_S


@pytest.mark.parametrize("count", [1, 400], ids=["host", "rack"])
def test_dead_agents_are_failed_after_one_deadline(cluster: Cluster, count: int) -> None:
    assert cluster.kill(count) <= PROMPTLY_S


def test_an_election_does_not_delay_the_detection_of_a_few_dead_agents(cluster: Cluster) -> None:
    cluster.elect()
    assert cluster.kill(15) <= PROMPTLY_S


def test_a_flood_of_connections_hides_dead_agents_for_about_a_minute(cluster: Cluster) -> None:
    cluster.is_flooded = True
    assert cluster.kill(400) <= liveness.GRACE_S_MAX + 5 * TTL_S
