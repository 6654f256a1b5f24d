"""A simulated slow link delivers each piece at its time, and in order."""

import asyncio
import time
from types import SimpleNamespace

from raftstate.transport import slow_receiver
from raftstate.transport.link import Receiver
from raftstate.transport.slow_receiver import FULL_SPEED, PIECE_BYTES, LinkSpeed, SlowReceiver
from tests.support.timing.virtual_time import in_virtual_time


@in_virtual_time
async def test_pieces_queue_behind_each_other_and_a_full_queue_pauses_the_sender(monkeypatch):
    events = []
    began_at = time.monotonic()

    def record(event):
        events.append((round(time.monotonic() - began_at, 1), event))

    monkeypatch.setattr(slow_receiver, "QUEUE_BYTES_MAX", 2 * PIECE_BYTES)
    monkeypatch.setattr(Receiver, "__init__", lambda self: None)
    monkeypatch.setattr(Receiver, "data_received", lambda self, data: record(len(data)))
    speed = FULL_SPEED
    receiver = SlowReceiver(lambda: speed)
    receiver._transport = SimpleNamespace(pause_reading=lambda: record("pause"), resume_reading=lambda: record("go"))
    receiver.data_received(b"a")
    speed = LinkSpeed(PIECE_BYTES, 0.5)
    receiver.data_received(bytes(2 * PIECE_BYTES))
    receiver.data_received(bytes(PIECE_BYTES))
    await asyncio.sleep(3.0)
    speed = FULL_SPEED
    receiver.data_received(b"bb")
    await asyncio.sleep(1.0)
    slow = [(1.5, "go"), (1.5, PIECE_BYTES), (2.5, PIECE_BYTES), (3.5, PIECE_BYTES)]
    assert events == [(0, 1), (0, "pause"), *slow, (3.5, 2)]
