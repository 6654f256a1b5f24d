"""The time by which the leader deletes what has expired. No single clock can move it forward."""

import asyncio
import datetime
import logging
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from node.host.files import write_private
from node.host.steady_clock import SAVED_STEP_S, SteadyClock
from node.host.stored_files import read_or_set_aside
from proxy.net.jobs import rounds
from raftstate.clock import boot_clock

log = logging.getLogger("lictor.server")

FILE = "clock.json"
JUMP_S_MAX = 1.5 * SAVED_STEP_S
"""Enough for a restart just before the time would have been saved."""


def saved_time(data_dir: Path) -> float:
    """Return the last saved time in seconds since the epoch; 0 if there is none. Raises Unreadable."""
    return read_or_set_aside(data_dir / FILE, float, "Make sure that this host's clock is right") or 0.0


class TrustedTime:
    """The earliest of the wall clock, the servers' median, and a `SteadyClock`.

    The median protects against one wrong server. The steady clock protects a single server, and servers that share
    a wrong time source.
    """

    def __init__(self, data_dir: Path, median_s: Callable[[], float]) -> None:
        """``median_s`` returns 0 if there is no majority. Blocks on disk I/O, and raises Unreadable."""
        self._path = data_dir / FILE
        self._median_s = median_s
        self._steady = SteadyClock(JUMP_S_MAX, saved_time(data_dir) or time.time(), boot_clock())

    def now(self) -> datetime.datetime:
        """Return a time that has certainly passed."""
        wall_s = time.time()
        seconds = min(wall_s, self._steady.read(wall_s, boot_clock()), self._median_s())
        return datetime.datetime.fromtimestamp(seconds, datetime.UTC)

    def jump_s(self) -> float:
        """Return by how much the wall clock has jumped ahead; 0 once its time is trusted."""
        wall_s = time.time()
        return wall_s - self._steady.read(wall_s, boot_clock())

    def likeliest(self) -> datetime.datetime:
        """Return the time from which to count a deadline. By a clock that is behind, it would end early."""
        return datetime.datetime.fromtimestamp(self._median_s() or time.time(), datetime.UTC)

    async def run(self) -> None:
        """Remember the time for the next start, which may come with a wrong clock. Runs forever."""
        for _ in rounds():
            believed_s = self._steady.read(time.time(), boot_clock())
            try:
                await asyncio.to_thread(write_private, self._path, msgspec.json.encode(believed_s))
            except OSError as error:
                log.debug("server: cannot save the time: %s", error)
            await asyncio.sleep(SAVED_STEP_S)
