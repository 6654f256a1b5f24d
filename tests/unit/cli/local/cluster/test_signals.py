"""Signals and cancellations do not cut a step short."""

import asyncio
import signal
import threading
from types import SimpleNamespace

import pytest

from cli.local.chaos.runner import Faults, Options
from cli.local.chaos.workload import Recorder
from cli.local.cluster.signals import handled_by, uninterrupted


def test_only_the_first_signal_takes_effect_and_only_after_the_step():
    events = []
    with handled_by(events.append), uninterrupted():
        signal.raise_signal(signal.SIGTERM)
        signal.raise_signal(signal.SIGTERM)
        events.append("done")
    assert events == ["done", signal.SIGTERM]


def test_an_ignored_signal_stays_ignored():
    events = []
    previous = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with handled_by(events.append):
            signal.raise_signal(signal.SIGHUP)
    finally:
        signal.signal(signal.SIGHUP, previous)
    assert not events


async def test_a_cancelled_fault_is_undone_only_after_its_injection():
    events = []
    loop = asyncio.get_running_loop()
    is_injecting = asyncio.Event()
    may_finish = threading.Event()

    def cut_links(datacenter):
        loop.call_soon_threadsafe(is_injecting.set)
        may_finish.wait()
        events.append("injected")

    cluster = SimpleNamespace(servers=["server-1"])
    topology = SimpleNamespace(clusters={"": cluster}, cut_links=cut_links, heal=lambda: events.append("undone"))
    faults = Faults(topology, Options(1, 60.0), Recorder(0.0), lambda text: None)
    task = asyncio.create_task(faults._run_fault("link", 60.0, 60.0))
    await is_injecting.wait()
    task.cancel()
    await asyncio.wait([task], timeout=0.05)  # time enough for an early undoing
    may_finish.set()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert events == ["injected", "undone"]
