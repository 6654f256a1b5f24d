"""Steps that slow down all servers at once, and the deadlines that follow from their speeds."""

import asyncio
import math
import signal
import time
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from tests.simulation.cluster.hosts import AGENT, Failed, Host
from tests.simulation.system.kernel import KERNEL, Thread, sleep
from tests.simulation.system.network import BURST_BYTES, NETWORK

if TYPE_CHECKING:
    from tests.simulation.cluster.world import World

ELECTION_TIMEOUT_S = 0.65
ELECTION_ATTEMPTS = 6
STALL_PERIOD_S = 4.0
LARGE_WRITE_BYTES = 3 * BURST_BYTES
LARGE_WRITE_LOAD = 0.4
"""The share of a narrow link that the large writes use at the leader."""


@dataclass(eq=False)
class Speeds:
    """How slow the servers are. A new object ends the slowness."""

    sync_s: float = 0.0
    bytes_per_s: float = math.inf
    delay_s: float = 0.0
    """In each direction."""
    stall_s: float = 0.0
    """In each `STALL_PERIOD_S`."""

    def exchange_s(self, servers: int) -> float:
        """Return the longest time for a round trip with a sync at each end, behind a large write to each server."""
        queue_s = servers * LARGE_WRITE_BYTES / self.bytes_per_s
        round_trip_s = 2 * (3 * NETWORK.latency_s + 2 * self.delay_s) + queue_s
        return round_trip_s + 2 * 1.8 * (Host.sync_s + self.sync_s) + self.stall_s

    def election_s(self, servers: int) -> float:
        return ELECTION_ATTEMPTS * (ELECTION_TIMEOUT_S + 2 * self.exchange_s(servers))

    def running_share(self) -> float:
        return 1 - self.stall_s / STALL_PERIOD_S


def slow_disks(world: World) -> None:
    world.speeds.sync_s = world.random.choice((0.1, 0.4, 0.4, 1.0))
    world.narrate(f"each sync of a server takes {world.speeds.sync_s} s more")
    for host in world.servers:
        host.extra_sync_s = world.speeds.sync_s


def narrow_links(world: World) -> None:
    """Limit each server's link, and keep its queue busy with large writes."""
    speeds = world.speeds
    was_narrow = math.isfinite(speeds.bytes_per_s)
    speeds.bytes_per_s = world.random.choice((4e6, 10e6)) / 8
    speeds.delay_s = world.random.choice((0.0, 0.02, 0.1))
    world.narrate(f"each server's link has {speeds.bytes_per_s * 8e-6:g} Mbit/s, and {speeds.delay_s} s of delay")
    for host in world.servers:
        host.bytes_per_s = speeds.bytes_per_s
        host.delay_s = speeds.delay_s
    if not was_narrow:
        Thread(KERNEL.process, partial(_write_large_values, world, speeds))


def _write_large_values(world: World, speeds: Speeds) -> None:
    while world.speeds is speeds:
        world.attempt_later(partial(_write_large_value, world), world.hosts[-1], 0)
        sleep(len(world.servers) * LARGE_WRITE_BYTES / speeds.bytes_per_s / LARGE_WRITE_LOAD)


def _write_large_value(world: World, host: Host) -> None:
    try:
        host.put("kv/large", "x" * LARGE_WRITE_BYTES)
    except Failed as error:
        if "returns 429" in str(error):  # the writes have piled up behind a fault
            world.lasting_findings.add("caller-throttled")
        raise


def recurring_stalls(world: World) -> None:
    """Hold the event loop of each server again and again, as a blocked write to a log does."""
    speeds = world.speeds
    if speeds.stall_s:
        return
    speeds.stall_s = world.random.choice((0.6, 1.2, 1.2, 2.0))
    world.narrate(f"each server stalls for {speeds.stall_s} s in every {STALL_PERIOD_S} s")
    is_together = world.random.random() < 0.5
    for host in world.servers:
        offset_s = 0.0 if is_together else world.random.uniform(0, STALL_PERIOD_S)
        Thread(KERNEL.process, partial(_keep_stalling, world, speeds, host, offset_s))


def _keep_stalling(world: World, speeds: Speeds, host: Host, offset_s: float) -> None:
    sleep(offset_s)
    while world.speeds is speeds:
        for process in host.processes:
            if process.is_paused:  # its stalls would add up, and all begin once it is resumed
                continue
            loop = process.main_thread.loop
            if process.name == AGENT and loop is not None and signal.SIGTERM in process.signal_handlers:
                Thread(process, partial(_hold, loop, speeds.stall_s))
        sleep(STALL_PERIOD_S)


def _hold(loop: asyncio.AbstractEventLoop, seconds: float) -> None:
    if not loop.is_closed():
        loop.call_soon_threadsafe(time.sleep, seconds)


def speed_up(world: World) -> None:
    """End all slowness."""
    world.speeds = Speeds()
    for host in world.hosts:
        host.extra_sync_s = 0.0
        host.bytes_per_s = math.inf
        host.delay_s = 0.0


SLOWDOWNS = (slow_disks, narrow_links, recurring_stalls)
