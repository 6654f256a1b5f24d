"""The faults. Each is a context manager that affects one host, and leaves the others connected to each other."""

import errno
import math
import signal
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

from tests.simulation.cluster.hosts import AGENT, Host
from tests.simulation.cluster.world import World
from tests.simulation.system.kernel import sleep
from tests.simulation.system.network import NETWORK, Packet

FAILING_S = 1.0

Effect = AbstractContextManager[None]


def _signal_agent(host: Host, number: int) -> None:
    for process in list(host.processes):
        if process.name == AGENT:
            process.send_signal(number)


@contextmanager
def crash(world: World, host: Host) -> Iterator[None]:
    _signal_agent(host, signal.SIGKILL)
    yield


@contextmanager
def power_loss(world: World, host: Host) -> Iterator[None]:
    host.power_off()
    yield
    host.power_on()


@contextmanager
def pause(world: World, host: Host) -> Iterator[None]:
    _signal_agent(host, signal.SIGSTOP)
    yield
    _signal_agent(host, signal.SIGCONT)


@contextmanager
def reset(world: World, host: Host) -> Iterator[None]:
    """Reset the host's connections to other hosts. Their other ends notice when they next send."""
    for process in host.processes:
        for endpoint in process.descriptors.values():
            if endpoint.peer is not None and endpoint.peer.machine is not host:
                endpoint.end(errno.ECONNRESET)
    yield


@contextmanager
def _dropping(rule: Callable[[Packet], bool]) -> Iterator[None]:
    NETWORK.drop_rules.append(rule)
    yield
    NETWORK.drop_rules.remove(rule)


def isolation(world: World, host: Host) -> Effect:
    return _dropping(lambda packet: host in (packet.source, packet.destination))


def cut_link(one: Host, other: Host) -> Effect:
    return _dropping(lambda packet: {packet.source, packet.destination} == {one, other})


def partial_partition(world: World, host: Host) -> Effect:
    others = world.random.sample(world.servers, world.random.randint(1, len(world.servers)))
    world.narrate(f"the partition will separate {host.name} from {', '.join(other.name for other in others)}")
    pairs = [{host, other} for other in others]
    return _dropping(lambda packet: {packet.source, packet.destination} in pairs)


def outbound_firewall(world: World, host: Host) -> Effect:
    return _dropping(lambda packet: packet.dialer is host)


def inbound_firewall(world: World, host: Host) -> Effect:
    return _dropping(lambda packet: packet.dialer is not host and host in (packet.source, packet.destination))


@contextmanager
def _changed(host: Host, attribute: str, value: object) -> Iterator[None]:
    setattr(host, attribute, value)
    yield
    setattr(host, attribute, getattr(Host, attribute))


def slow_disk(world: World, host: Host) -> Effect:
    return _changed(host, "sync_s", 0.4)


def hung_disk(world: World, host: Host) -> Effect:
    return _changed(host, "sync_s", math.inf)


def full_disk(world: World, host: Host) -> Effect:
    return _changed(host, "is_disk_full", True)


def clock_jump(world: World, host: Host) -> Effect:
    offset_s = world.random.choice((-1, 1)) * world.random.choice((20, 3600, 30 * 86400))
    world.narrate(f"the clock of {host.name} will jump by {offset_s} s")
    if host.is_server and offset_s < -86400:  # if it leads, it gives a backup that date, which stands until the next
        world.lasting_findings.add("backup-overdue")
    return _changed(host, "clock_offset_s", offset_s)


@contextmanager
def failing_disk(world: World, host: Host) -> Iterator[None]:
    """Slow a disk down before it hangs. A server that expects a fast sync waits for it, and responds to nothing."""
    with slow_disk(world, host):
        sleep(FAILING_S)
    with hung_disk(world, host):
        yield


def clock_ahead(world: World, host: Host) -> Effect:
    return _changed(host, "clock_offset_s", 60)


FAULTS = (
    *(crash, power_loss, pause, clock_jump),
    *(reset, isolation, partial_partition, outbound_firewall, inbound_firewall),
    *(slow_disk, hung_disk, full_disk),
)
