"""Hosts follow the operator's latest recovery within 10 s of reaching it."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from tests.simulation.cluster.hosts import Failed, Host
from tests.simulation.cluster.policies import Stamps, path_of
from tests.simulation.cluster.verdict import PATIENCE_S, Invariant, eventually, require, violate
from tests.simulation.cluster.world import World
from tests.simulation.system.kernel import KERNEL, Thread, WaitQueue, sleep
from tests.simulation.system.network import NETWORK, Packet

FOLLOW_S = 10.0
PAUSE_S = 0.25


class Recovery:
    """One recovery, which keeps at least the stamps ``kept``. The rest of its procedure goes on during the check."""

    def __init__(self, world: World, kept: Stamps) -> None:
        self._world = world
        self.kept = kept
        self._reached_at: dict[Host, float] = {}
        self._waiting: list[Host] = []
        self._changed = WaitQueue()

    @contextmanager
    def on(self, server: Host) -> Iterator[None]:
        """Enclose the operator's commands, after which a server has the recovered state."""
        world = self._world
        with world.policies.recovering(self.kept):
            yield
        stamp = eventually(Invariant.PROCEDURE, partial(world.policies.stamp, server))
        NETWORK.drop_rules.append(self._observe)
        self._waiting = [host for host in world.hosts if not host.is_server]
        for host in self._waiting:
            Thread(KERNEL.process, partial(self._check, host, stamp))

    def await_hosts(self) -> None:
        self._changed.wait_for(lambda: not self._waiting)

    def _observe(self, packet: Packet) -> bool:
        """Note when a server first responds to a host. As the last rule, it sees only what the others let pass."""
        if packet.source in self._world.servers and packet.destination is packet.dialer:
            self._reached_at.setdefault(packet.dialer, KERNEL.now)
        return False

    def _check(self, host: Host, stamp: str) -> None:
        latest = KERNEL.now + PATIENCE_S
        while True:
            problem = self._problem(host, stamp)
            if KERNEL.now > self._reached_at.get(host, latest) + FOLLOW_S:
                when = f"{FOLLOW_S:g} s after it reached the servers" if host in self._reached_at else "at all"
                violate(Invariant.FOLLOWING, f"{host.name} does not follow {when}: {problem or 'it was late'}")
            if not problem:
                break
            sleep(PAUSE_S)
        self._waiting.remove(host)
        if not self._waiting:
            NETWORK.drop_rules.remove(self._observe)
            self._changed.notify()

    def _problem(self, host: Host, stamp: str) -> str:
        try:
            self._world.policies.require_applied(host, frozenset({stamp}))
            require(host.get(f"{path_of(stamp)}&stale"), f"a stale read lacks the intention {stamp}")
        except Failed as error:
            return str(error)
        return ""
