"""One run: a seed selects the cluster, clients and faults, the referee checks it, and the cluster must converge."""

import logging
from dataclasses import dataclass
from typing import Any

from raftstate.raft.core import Member, Members, RaftConfig
from tests.simulation.clients import SimClient
from tests.simulation.damage import Damage
from tests.simulation.faults import Faults
from tests.simulation.network import Network, NetworkMood
from tests.simulation.real_machine import RealMachine
from tests.simulation.referee import Referee
from tests.simulation.server import Bugs, SimServer, Tuning
from tests.simulation.slow import SlowScenario
from tests.simulation.world import Violation, World
from tests.support.raft.machine import RegisterMachine

FAULTS_S = 6.0
"""Virtual seconds with faults; then everything heals and must settle."""
SETTLE_S = 4.0
RESTORING = 5
"""Of eight seeds, the one in which backups are restored: what clients see is judged less there."""

STALLING = 7
"""Of sixteen seeds, the one in which servers often stall."""

RESTARTING = 6
"""Of eight seeds, the one in which a follower often restarts while another one hears nothing of the leader."""

DAMAGING = 1
"""Of eight seeds, the one in which files are damaged. Only repairs change its members."""


@dataclass
class Outcome:
    seed: int
    transcript: str
    """Hash of everything that happened."""
    events: int
    finished: int
    """Operations that ended."""
    elections: int
    violation: str | None
    tail: list[str]


class Scenario:
    """The cast of one seed."""

    def __init__(self, seed: int, bugs: Bugs | None = None, *, verbose: bool = False) -> None:
        self.seed = seed
        world = self.world = World(seed, verbose=verbose)
        rng = world.rng
        self.referee = Referee(world)
        self.network = Network(world, self._deliver)
        # Some runs have much of what few have: contested elections, or a leader that only some have lost.
        profile = rng.choice(("mixed", "mixed", "mixed", "elections", "links"))
        self.network.mood = self._calm = NetworkMood(ordered=rng.random() < 0.3)
        if profile == "elections":
            self._calm = NetworkMood(duplicate=0.5, late=0.05, delay_s=rng.choice((0.005, 0.02)))
        self.network.mood = self._calm
        size = {"mixed": rng.choice((1, 3, 3, 3, 5)), "elections": rng.choice((3, 5, 5)), "links": 3}[profile]
        names = [f"s{number}" for number in range(1, size + 1)]
        self.spare = [f"s{size + 1}"] if size > 1 else []
        """A server that may be added while things go wrong."""
        bootstrap = Members.of(Member(name, name) for name in names)
        tuning = Tuning(
            config=RaftConfig(
                heartbeat_s=0.08,
                election_timeout_min_s=0.3,
                election_timeout_max_s=0.32 if profile == "elections" else 0.6,
                append_entries_max=rng.choice((1, 3, 64)),
                inflight_messages_max=rng.choice((1, 4, 64)),
                snapshot_chunks_inflight=rng.choice((1, 3)),
                apply_batch=rng.choice((2, 128)),
                trailing_entries=rng.choice((0, 5, 30)),
                learner_lag_max=3,
                proposals_max=20,
            ),
            machine=RealMachine if rng.random() < 0.3 else RegisterMachine,
            snapshot_entries=rng.choice((10, 40, 1000)),
            segment_bytes=rng.choice((1000, 4096)),
            sync_s=rng.choice((0.0005, 0.003)),
            stall=rng.choice((0.0, 0.0, 0.03)),
            kills=(0.0, 0.0, 0.5, 0.9)[seed % 4],
            waits=seed // 4 % 2 == 1,
        )
        bugs = bugs or Bugs()
        self._make_machine = bugs.machine or tuning.machine
        self.servers = {
            name: SimServer(name, world, self.referee, self.network, tuning, bootstrap, bugs) for name in names
        }
        for name in self.spare:
            self.servers[name] = SimServer(name, world, self.referee, self.network, tuning, Members(), bugs)
        self.referee.others = lambda name: [
            server.core for server in self.servers.values() if server.alive and server.name != name
        ]
        for name in names:
            self.servers[name].start()
        many = profile == "links"
        self.clients = [
            SimClient(
                f"c{number}",
                world,
                self.referee,
                self.servers,
                pace_s=0.02 if many else 0.06,
                wander=0.5 if many else 0.1,
            )
            for number in range(1, 7 if many else 4)
        ]
        faults = Faults(world, self.network, self.servers, self.spare, FAULTS_S + SETTLE_S / 2)
        # Which kinds of faults a run has is drawn, so that some runs have much of one kind.
        kinds = [
            faults.crash,
            faults.crash,
            faults.crash_all,
            faults.partition,
            faults.partition,
            faults.isolate_leader,
            faults.cut_link,
            faults.bad_network,
            faults.pause,
            faults.clocks,
            faults.transfer,
            faults.change_members,
            faults.disk_trouble,
        ]
        if profile == "elections":
            kinds = [faults.crash, faults.isolate_leader, faults.isolate_leader, faults.partition, faults.pause]
        elif profile == "links":
            kinds = [faults.cut_leader_link, faults.transfer, faults.transfer, faults.pause, faults.clocks]
        self.kinds = [kind for kind in kinds if rng.random() < 0.6] or kinds
        if seed % 8 == RESTORING:
            self.kinds += [faults.restore_backup, faults.restore_backup]
        if seed % 16 == STALLING:
            self.kinds += [faults.stall] * 4
        if seed % 8 == RESTARTING:
            self.kinds += [faults.restart_beside_cut_off] * 4
        if seed % 8 == DAMAGING:
            self.kinds = [kind for kind in self.kinds if kind != faults.change_members]
            self.kinds += [Damage(world, self.network, self.servers, faults.leader).beside_a_lagging_server] * 6
        self.pace_s = rng.choice((0.2, 0.5, 1.0))
        world.after(0.5, self._trouble)

    def _deliver(self, source: str, target: str, data: bytes) -> None:
        server = self.servers.get(target)
        if server is not None:
            server.deliver(source, data)

    def _trouble(self) -> None:
        if self.world.now > FAULTS_S:
            return
        self.world.rng.choice(self.kinds)()
        self.world.after(self.pace_s * (0.2 + 1.6 * self.world.rng.random()), self._trouble)

    def play(self) -> None:
        """Raises Violation, or whatever broke."""
        self.world.run(FAULTS_S)
        self.network.heal()
        self.network.mood = NetworkMood()
        for server in self.servers.values():
            server.calm()
        self.world.run(FAULTS_S + 0.8)  # what was to come back has come back
        for server in self.servers.values():
            server.revive()
        self.world.run(FAULTS_S + SETTLE_S - 1)
        for client in self.clients:
            client.stopping = True
        self.world.run(FAULTS_S + SETTLE_S)
        self._check_calm()

    def _check_calm(self) -> None:
        leaders = [server for server in self.servers.values() if server.alive and server.core.is_leader]
        if len(leaders) != 1:
            raise Violation(f"after the faults {[server.name for server in leaders]} lead")
        members = leaders[0].core.members
        states: dict[str, Any] = {}
        for member in members.all:
            server = self.servers[member.id]
            states[member.id] = (server.core.applied, server.machine.digest(), server.machine.registers)
        self.referee.check_end(states, self._make_machine())
        if leaders[0].core.applied != leaders[0].core.last_index:
            raise Violation("the leader has entries that it cannot commit")


class _NoTruncation(logging.Handler):
    """pysyncobj's record that it truncates what is applied must never appear."""

    def emit(self, record: logging.LogRecord) -> None:
        if "truncating" in record.getMessage():
            raise Violation(record.getMessage())


def play(seed: int, bugs: Bugs | None = None, *, slow: bool = False, verbose: bool = False) -> Outcome:
    """Run one seed, of a slow cluster if `slow`. `verbose` spells out the messages in the tail of the transcript."""
    return outcome_of((SlowScenario if slow else Scenario)(seed, bugs, verbose=verbose))


def outcome_of(scenario: Scenario | SlowScenario) -> Outcome:
    """Run a scenario."""
    logger = logging.getLogger("pysyncobj.syncobj")
    handler = _NoTruncation()
    logger.addHandler(handler)
    violation = None
    try:
        scenario.play()
    except Exception as error:  # noqa: BLE001 - whatever breaks in a run is what it is to report
        violation = f"{type(error).__name__}: {error}"
        if not isinstance(error, Violation):
            import traceback

            violation += "\n" + "".join(traceback.format_exception(error)[-6:])
    finally:
        logger.removeHandler(handler)
    world = scenario.world
    return Outcome(
        scenario.seed,
        world.transcript_hash(),
        world.events,
        sum(client.finished for client in scenario.clients),
        len(scenario.referee.leaders),
        violation,
        list(world.tail),
    )
