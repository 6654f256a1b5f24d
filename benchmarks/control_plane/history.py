"""Measure the CPU time that the history adds to each write on each server.

    .venv/bin/python -m benchmarks.control_plane.history

Applies the same log with and without a recorder, in alternating batches. Unlike ``replication --history``, which
measures whole clusters, it hardly depends on the machine's other work.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import os
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from benchmarks.support import results
from node.config.settings import HistorySettings
from node.observability.history.archive import Archive
from node.observability.history.recorder import Recorder
from node.security.ca.key_ring import KeyRing
from raftstate.clock import utc_now
from raftstate.model.rows import new_defaults
from raftstate.model.rows.catalog import Node, ServiceInstance
from raftstate.state.commands import CatalogRegister, Command, KVSet
from raftstate.state.envelope import Envelope, encode_envelope
from raftstate.state.machine import StateMachine

ROUNDS = 15
WRITES = 2000
VALUE = os.urandom(128).hex().encode()
ACTOR = '{"Origin":"api","Node":"server-1","Address":"127.0.0.1"}'


def put(number: int) -> Command:
    """Return a write of 256 bytes."""
    return KVSet(f"bench/{number}", VALUE)


def register(number: int) -> Command:
    """Return the registration of an instance."""
    node = Node(f"bench-{number % 50}", "127.0.0.1")
    return CatalogRegister(node, ServiceInstance(node=node.node, id=f"web-{number}", service=f"web-{number % 500}"))


def apply_s(machine: StateMachine, commands: list[Command], actor: str) -> float:
    """Apply commands, and return the CPU time that this took."""
    at = utc_now().isoformat()
    log = [encode_envelope(Envelope(os.urandom(12).hex(), at, command, actor)) for command in commands]
    started = time.process_time()
    for index, data in enumerate(log, machine.store.index + 1):
        machine.apply(index, data)
    return time.process_time() - started


async def measure(make: Callable[[int], Command], directory: Path) -> float:
    """Print the medians for one kind of write, and return the microseconds that the history adds."""
    recorder = Recorder(directory, KeyRing(os.urandom(32)), HistorySettings(), lambda: recorded.store)
    recorded: StateMachine = StateMachine(recorder)
    plain = StateMachine()
    apply_s(recorded, [KVSet(new_defaults.KEY, new_defaults.HISTORY_VALUES.name.encode())], "")
    rounds = []
    for start in range(0, ROUNDS * WRITES, WRITES):
        commands = list(map(make, range(start, start + WRITES)))
        plain_s = apply_s(plain, commands, "")
        capture_s = apply_s(recorded, commands, ACTOR) - plain_s
        started = time.process_time()
        await recorder.use(Archive.evict)
        rounds.append((plain_s, capture_s, time.process_time() - started))
    apply_us, capture_us, store_us = (statistics.median(times) / WRITES * 1e6 for times in zip(*rounds, strict=True))
    print(
        f"{make.__name__}: {apply_us:.1f} us to apply, plus {capture_us:.1f} to capture and {store_us:.1f} to store"
    )
    return float(capture_us + store_us)


def main() -> None:
    """Run with a server's settings for the garbage collector."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    results.add_option(parser)
    options = parser.parse_args()
    gc.freeze()
    gc.set_threshold(5_000, 10, 1_000_000)
    figures = {}
    for make in (put, register):
        with tempfile.TemporaryDirectory(prefix="lictor-bench-") as directory:
            figures[f"{make.__name__}, added CPU µs"] = asyncio.run(measure(make, Path(directory)))
    results.save(options.result, results.of_lictor(figures))


if __name__ == "__main__":
    main()
