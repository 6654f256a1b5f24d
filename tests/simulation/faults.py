"""The faults of the Raft simulation. Each method starts one, and schedules its end."""

from typing import Any

from raftstate.errors import RaftError
from raftstate.raft.core import Member, RaftCore
from raftstate.raft.restore import ABORT, BEGIN, END, PART
from tests.simulation.network import Network, NetworkMood
from tests.simulation.server import SimServer
from tests.simulation.stalls import stall
from tests.simulation.world import World


class Faults:
    """`spare` names the servers that may be added. No stall lasts beyond `stalls_end_at`."""

    def __init__(
        self, world: World, network: Network, servers: dict[str, SimServer], spare: list[str], stalls_end_at: float
    ) -> None:
        self.world = world
        self.network = network
        self.servers = servers
        self.spare = spare
        self._stalls_end_at = stalls_end_at
        self._calm = network.mood
        self._restoring: set[tuple[str, int]] = set()
        """Servers, with which of their lives, that lead a restore."""

    def _some(self) -> SimServer:
        return self.servers[self.world.rng.choice(list(self.servers))]

    def leader(self) -> SimServer | None:
        leaders = [server for server in self.servers.values() if server.alive and server.core.is_leader]
        return self.world.rng.choice(leaders) if leaders else None

    def crash(self) -> None:
        rng = self.world.rng
        server = (self.leader() if rng.random() < 0.5 else None) or self._some()
        if not server.alive:
            return
        if rng.random() < 0.3:
            server.disk.crash_after(rng.randint(0, 6))  # within one of the next disk operations
        else:
            server.crash()
        self.world.after(rng.choice((0.01, 0.3, 1.5)) * rng.random(), server.revive)

    def crash_all(self) -> None:
        for server in self.servers.values():
            server.crash("with all others")
            self.world.after(self.world.rng.random() * 0.3, server.revive)

    def partition(self) -> None:
        rng = self.world.rng
        names = list(self.servers)
        rng.shuffle(names)
        cut = rng.randint(1, max(1, len(names) - 1))
        one_way = rng.random() < 0.4
        self.world.note("net", f"partition {names[:cut]} | {names[cut:]} one_way={one_way}")
        self.network.partition(names[:cut], names[cut:], one_way=one_way)
        self.world.after(rng.random() * 2, self._heal)

    def isolate_leader(self) -> None:
        leader = self.leader()
        if leader is None:
            return
        others = [name for name in self.servers if name != leader.name]
        self.world.note("net", f"isolate leader {leader.name}")
        self.network.partition([leader.name], others, one_way=self.world.rng.random() < 0.3)
        self.world.after(self.world.rng.random() * 2, self._heal)

    def cut_link(self) -> None:
        """Two servers lose each other; a third hears both."""
        if len(self.servers) < 3:
            return
        one, other = self.world.rng.sample(list(self.servers), 2)
        self.world.note("net", f"cut {one} - {other}")
        self.network.partition([one], [other], one_way=False)
        self.world.after(self.world.rng.random() * 2, self._heal)

    def cut_leader_link(self) -> None:
        leader = self.leader()
        if leader is not None:
            other = self.world.rng.choice([name for name in self.servers if name != leader.name])
            self.world.note("net", f"cut {leader.name} - {other}")
            self.network.partition([leader.name], [other], one_way=False)
            self.world.after(0.6 + self.world.rng.random(), self._heal)
            if self.world.rng.random() < 0.6:
                # About when the one that hears nothing campaigns: does the leader still trust its lease?
                self.world.after(0.28 + self.world.rng.random() * 0.3, self.isolate_leader)

    def restart_beside_cut_off(self) -> None:
        """One follower hears nothing of the leader; when it would vote for another, a second one restarts."""
        rng, leader = self.world.rng, self.leader()
        followers = [server for server in self.servers.values() if server.alive and server is not leader]
        if leader is None or len(followers) < 2:
            return
        cut_off, restarted = rng.sample(followers, 2)
        self.world.note("net", f"cut {leader.name} - {cut_off.name}, restart {restarted.name}")
        self.network.partition([leader.name], [cut_off.name], one_way=False)

        def restart() -> None:
            restarted.crash("restarted")
            self.world.after(0.02, restarted.revive)

        self.world.after(0.15 + 0.3 * rng.random(), restart)
        self.world.after(1.0, self._heal)

    def _isolate_soon(self) -> None:
        """Cut the leader off in the middle of what it has just begun."""
        if self.world.rng.random() < 0.8:
            self.world.after(self.world.rng.random() * 0.008, self.isolate_leader)

    def _heal(self) -> None:
        self.network.heal()

    def bad_network(self) -> None:
        rng = self.world.rng
        self.network.mood = NetworkMood(
            drop=rng.choice((0.0, 0.05, 0.3)),
            duplicate=rng.choice((0.0, 0.1, 0.5)),
            late=rng.choice((0.0, 0.1, 0.3)),
            delay_s=rng.choice((0.001, 0.01, 0.05)),
        )
        self.world.after(rng.random() * 2, self._good_network)

    def _good_network(self) -> None:
        self.network.mood = self._calm

    def pause(self) -> None:
        server = (self.leader() if self.world.rng.random() < 0.5 else None) or self._some()
        server.pause(self.world.rng.choice((0.1, 0.5, 1.5)) * self.world.rng.random())

    def stall(self) -> None:
        server = (self.leader() if self.world.rng.random() < 0.5 else None) or self._some()
        seconds = self.world.rng.choice((0.5, 1.5, 6.0)) * self.world.rng.random()
        stall(self.world, server, min(seconds, self._stalls_end_at - self.world.now))
        if self.world.rng.random() < 0.5:
            self.world.after(self.world.rng.random() * 0.3, self.isolate_leader)

    def clocks(self) -> None:
        # What `clock_drift` allows for: any two rates within 20 % of each other.
        for server in self.servers.values():
            server.set_rate(self.world.rng.uniform(0.92, 1.08))

    def transfer(self) -> None:
        leader = self.leader()
        if leader is not None:
            leader.operate(lambda core: core.transfer(None, lambda _error: None))
            self._isolate_soon()

    def change_members(self) -> None:
        leader = self.leader()
        if leader is None or not self.spare:
            return
        rng = self.world.rng
        name = rng.choice([*self.spare, rng.choice(list(self.servers))])

        def add(core: RaftCore) -> None:
            self.world.note("op", f"add {name}")
            core.change_members(lambda members: members.put(Member(name, name, False)), lambda _value, _error: None)

        def remove(core: RaftCore) -> None:
            if len(core.members.voters) <= 2:
                return
            self.world.note("op", f"remove {name}")
            core.change_members(lambda members: members.without(name), lambda _value, _error: None)

        server = self.servers[name]
        if leader.core.members.get(name) is None:
            if not server.alive and not server.life:
                server.start()
            leader.operate(add)
        else:
            leader.operate(remove)
        self._isolate_soon()

    def restore_backup(self) -> None:
        """Take a backup somewhere, now, and have a leader restore it a little later, step by step."""
        rng = self.world.rng
        source = self._some()
        if not source.alive:
            return
        chunks = list(source.machine.snapshot())
        steps = [BEGIN, *(PART + b"\0" + chunk[:20] for chunk in chunks[:1])]
        steps += [PART + b"\1" + chunk[20 if number == 0 else 0 :] for number, chunk in enumerate(chunks)]
        steps.append(END)
        if rng.random() < 0.3:
            steps = [*steps[: rng.randint(1, len(steps) - 1)], ABORT]  # whoever asked for it has hung up
        self.world.after(rng.random(), lambda: self._restore_step(None, steps))
        if rng.random() < 0.5:
            self.world.after(rng.random() + 0.02, self.crash if rng.random() < 0.5 else self.isolate_leader)

    def _restore_step(self, at: tuple[str, int] | None, steps: list[bytes]) -> None:
        """`at`: the server that leads the restore, in which of its lives. One at a time, as `replica.backup`."""
        leader = self.leader() if at is None else self.servers[at[0]]
        if leader is None or not leader.alive or (at is None and (leader.name, leader.life) in self._restoring):
            return
        here = at or (leader.name, leader.life)
        if here[1] != leader.life or not steps:
            self._restoring.discard(here)
            return
        self._restoring.add(here)

        def proposed(_value: Any, error: Any) -> None:
            if error is None:
                self.world.after(0.003 * self.world.rng.random(), lambda: self._restore_step(here, steps[1:]))
                return
            self._restoring.discard(here)
            leader.operate(lambda core: core.propose_restore(ABORT, lambda _value, _error: None))

        def propose(core: RaftCore) -> None:
            try:
                core.propose_restore(steps[0], proposed)
            except RaftError:
                self._restoring.discard(here)
                raise

        leader.operate(propose)

    def disk_trouble(self) -> None:
        server = self._some()
        if server.alive:
            self.world.note(server.name, "disk fails its next sync")
            server.disk.fail_next_sync()
            self.world.after(self.world.rng.random(), server.revive)
