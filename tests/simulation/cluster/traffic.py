"""Calls flow through the sidecars during every step, and each one is judged."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from tests.simulation.cluster.hosts import AGENT, Failed, Host
from tests.simulation.cluster.mesh import Instance, call
from tests.simulation.cluster.verdict import Invariant, violate
from tests.simulation.system.kernel import KERNEL, sleep

if TYPE_CHECKING:
    from tests.simulation.cluster.world import World

PAUSE_S = 1.0
QUIET_S = 80.0
"""Longer than the checks wait, whose reports say more."""
AGENT_FAULTS = ("crash", "pause", "slow_disk", "hung_disk", "full_disk")
"""These must not affect the calls that a host makes. Its instances do turn critical without their agent."""


class Traffic:
    """Once the mesh has settled, calls must follow the intention until something happens to a caller or an instance.

    What happens to any other host, such as the loss of all servers, is no excuse.
    """

    def __init__(self, world: World) -> None:
        self.judged = 0
        self._world = world
        self._mesh = world.mesh
        self._settled: object = None
        """The state in which the mesh has settled."""
        self._denied: object = None
        """The revision of a denial that all hosts have seen. No fault may undo it."""
        self._quiet: object = None
        self._quiet_since = 0.0
        self._is_suspended = False
        self._is_rolling = False

    def run(self) -> None:
        while True:
            for caller in self._mesh.instances("web"):
                if not self._is_suspended:
                    self._call(caller)
            self._settle_if_quiet()
            sleep(PAUSE_S)

    def settle(self) -> None:
        """Judge the calls from now on."""
        self._settled = self._state()
        if not self._mesh.is_allowed and not self._world.faults:
            self._denied = self._mesh.revision

    @contextmanager
    def suspended(self) -> Iterator[None]:
        self._is_suspended = True
        with self._mesh.changing():
            yield
        self._is_suspended = False

    @contextmanager
    def rolling(self) -> Iterator[None]:
        """In a cluster without faults, keep judging the calls while instances start and stop gracefully."""
        self._is_rolling = self._is_settled and not (self._world.faults or self._mesh.broken)
        yield
        if self._is_rolling:
            self.settle()
        self._is_rolling = False

    @property
    def _is_settled(self) -> bool:
        return self._is_rolling or self._settled == self._state()

    def _call(self, caller: Instance) -> None:
        settled = self._settled if self._is_settled else None
        denied = self._denied
        reached = ""
        with suppress(Failed):
            reached = caller.host.call(call)
        if reached and not reached.startswith("api-"):
            violate(Invariant.DESTINATION, f"a call of {caller.id} to api reaches {reached}")
        if reached and denied == self._mesh.revision:
            violate(Invariant.DESTINATION, f"a call of {caller.id} reaches {reached}, although it was denied before")
        if settled and settled == self._settled and self._is_settled:
            self._judge(caller, reached)

    def _judge(self, caller: Instance, reached: str) -> None:
        self.judged += 1
        expected = self._mesh.expected_responses()
        if reached not in expected:
            invariant = Invariant.DESTINATION if reached else Invariant.CALLS
            violate(
                invariant, f"a call of {caller.id} on {caller.host.name} reaches {reached!r}, not one of {expected}"
            )

    def _settle_if_quiet(self) -> None:
        """The mesh must settle if nothing happens, even if a minority of the servers is off."""
        world = self._world
        agents = [(host.services.pid_of(AGENT), len(host.faults)) for host in world.hosts]
        state = (self._state(), agents, list(world.faults))
        if state != self._quiet or not world.is_mesh_controlled or self._mesh.is_changing:
            self._quiet = state
            self._quiet_since = KERNEL.now
        elif KERNEL.now - self._quiet_since > QUIET_S:
            self.settle()

    def _state(self) -> object:
        """Return all that may change the result of a call."""
        instances = [self._state_of(item) for service in ("web", "api") for item in self._mesh.instances(service)]
        return self._mesh.revision, KERNEL.skipped_s, instances

    def _state_of(self, instance: Instance) -> object:
        host = instance.host
        is_caller = instance.service == "web"
        processes = (instance.id, instance.sidecar) if is_caller else (instance.id, instance.sidecar, AGENT)
        pids = [host.services.pid_of(name) for name in processes]
        faults = self._faults_of(host, ignored=AGENT_FAULTS if is_caller else ())
        return instance, instance in self._mesh.broken, host.is_leaving, pids, faults

    def _faults_of(self, host: Host, ignored: tuple[str, ...]) -> object:
        return [fault in self._world.faults for fault in host.faults if fault.name not in ignored]
