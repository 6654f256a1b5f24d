"""Damaged files, and the repair of the server that has them.

The fault is the dangerous one: the victim and the leader alone have the newest writes, both go down, and the victim
starts beside the server that is behind. The repair follows the steps of a real one: the leader removes the server,
which then starts with an empty disk, and is added as a non-voter.
"""

import random
from collections.abc import Callable
from typing import Any

from raftstate.raft.core import Member, RaftCore
from raftstate.raft.membership import CommittedMembers
from raftstate.storage.directory import MARK
from raftstate.storage.high_water_mark import HighWaterMark
from tests.simulation.network import Network
from tests.simulation.server import SimServer
from tests.simulation.world import World
from tests.support.raft.disk_damage import FILES, HARMS, damage

RETRY_S = 0.1


def _ignore(_value: Any, _error: Any) -> None: ...


class Damage:
    """Damages one server at a time: Raft cannot survive the loss of a majority's copies."""

    def __init__(
        self, world: World, network: Network, servers: dict[str, SimServer], leader: Callable[[], SimServer | None]
    ) -> None:
        self._world, self._network, self._servers, self._leader = world, network, servers, leader
        self._victim: SimServer | None = None

    def beside_a_lagging_server(self) -> None:
        """Cut a minority off, and damage one of the other followers once that minority is behind."""
        rng, leader = self._world.rng, self._leader()
        if leader is None or self._victim is not None or len(leader.core.members.voters) < 3:
            return
        followers = [name for name in leader.core.members.voters if name != leader.name]
        rng.shuffle(followers)
        behind = followers[: len(followers) // 2]
        self._victim = victim = self._servers[followers[-1]]
        self._world.note("net", f"{behind} fall behind")
        self._network.partition(behind, [name for name in self._servers if name not in behind], one_way=False)
        self._world.after(0.1 + 0.4 * rng.random(), lambda: self._strike(victim, behind))

    def _strike(self, victim: SimServer, behind: list[str]) -> None:
        rng = self._world.rng
        if not victim.alive:  # an earlier power failure may have taken its high-water mark too
            self._victim = None
            self._network.heal()
            return
        victim.disk.write_back()
        mark = HighWaterMark(victim.disk, f"raft/{MARK}")
        had_mark = mark.read() is not None
        for server in self._servers.values():
            if server.alive and server.name not in behind:
                server.crash("beside a damaged server")
                self._world.after(0.05 if server is victim else 0.5 + rng.random(), server.revive)
        files, harm = rng.choice(list(FILES)), rng.choice(list(HARMS))
        offsets = random.Random(rng.random())
        # The crash can tear the mark. A loss on top of that is a limit that the Raft design names.
        if mark.read() is not None or not had_mark:
            self._world.note(victim.name, f"DAMAGE: {files} {harm}")
            damage(victim.disk, "raft", files, harm, offsets)
        victim.may_be_damaged = True
        self._network.heal()
        self._world.after(RETRY_S, self._repair)

    def _repair(self) -> None:
        """Take the next step, until the victim is a voter again."""
        victim, leader = self._victim, self._leader()
        assert victim is not None
        if leader is not None and leader.core.membership_committed:
            member = leader.core.members.get(victim.name)
            if victim.is_refused:
                leader.operate(lambda core: self._remove(core, victim))
            elif member is None:
                learner = Member(victim.name, victim.name, False)
                leader.operate(lambda core: core.change_members(lambda members: members.put(learner), _ignore))
            elif member.voter and not victim.may_be_damaged:
                self._victim = None
                return
        self._world.after(RETRY_S, self._repair)

    def _remove(self, core: RaftCore, victim: SimServer) -> None:
        def confirmed(index: int | None) -> None:
            is_removed = core.membership_committed and core.members.get(victim.name) is None
            if index is not None and is_removed and victim.is_refused:
                self._network.forget(victim.name)
                victim.replace_disk(CommittedMembers("", core.membership_index, core.members))
                self._world.after(0.01, victim.revive)

        if core.members.get(victim.name) is None:
            core.read(lease=False, done=confirmed)
        else:
            core.change_members(lambda members: members.without(victim.name), _ignore)
