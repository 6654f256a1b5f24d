"""Sidecars that share a process hold a bounded amount for slow readers, reset none, and serve those that read."""

import random

import pytest

from proxy.mux.core import MuxCore, MuxStream
from proxy.net.channel import Channel, Data
from proxy.net.memory_budget import MIN_WINDOW_BYTES, MemoryBudget, ProcessMemory, next_window
from proxy.net.tcp import READ_FIRST_BYTES, READ_MAX_BYTES
from tests.support.sidecars.invariants import Invariants

PAYLOAD = memoryview(bytes(READ_MAX_BYTES))


class App:
    """One end of a call. It writes when the proxy would read from its socket, and counts what it gets."""

    def __init__(self) -> None:
        self.peer: Channel = self
        self.stream: MuxStream
        self.sent = 0
        self.received = 0
        self.is_paused = False
        self.is_refused = False

    def send(self) -> None:
        if not self.is_paused and not self.stream.closed:
            size = READ_FIRST_BYTES if self.stream.core.memory.is_scarce else READ_MAX_BYTES
            self.sent += size
            self.stream.write(PAYLOAD[:size])

    def write(self, data: Data) -> None:
        self.received += len(data)

    def write_eof(self) -> None:
        pass

    def abort(self, error: Exception | None = None) -> None:
        assert "cancelled" in str(error), "only the other app ends a call"

    def pause_reading(self) -> None:
        self.is_paused = True

    def resume_reading(self) -> None:
        self.is_paused = False

    def stream_accepted(self, stream: MuxStream) -> None:
        pass

    def stream_refused(self, stream: MuxStream, code: int, text: str) -> None:
        self.is_refused = True

    def stream_closed(self, stream: MuxStream) -> None:
        pass


class Sidecar:
    """A sidecar of the process, with a session from a caller that has plenty of memory."""

    def __init__(self) -> None:
        self.memory = MemoryBudget()
        self.core = MuxCore(acceptor=self._accept, memory=self.memory)
        self.caller = MuxCore(acceptor=None)
        self.calls: list[tuple[App, App]] = []
        self._dialing = App()

    def _accept(self, stream: MuxStream) -> None:
        app = App()
        app.stream = stream
        stream.peer = app
        stream.accept()
        self.calls.append((self._dialing, app))

    def call(self) -> bool:
        self._dialing = App()
        self._dialing.stream = self.caller.open("api", self._dialing, self._dialing)
        self.exchange()
        return not self._dialing.is_refused

    def exchange(self) -> None:
        while any(core.out or core.waiting for core in (self.core, self.caller)):
            for sender, receiver in ((self.caller, self.core), (self.core, self.caller)):
                sender.pump()
                receiver.receive(b"".join(sender.take_output()))


def check_bounds(process: ProcessMemory, sidecars: list[Sidecar]) -> None:
    streams = [stream for sidecar in sidecars for stream in sidecar.core.streams.values()]
    credit = sum(stream._window.size - MIN_WINDOW_BYTES for stream in streams)
    assert credit == sum(sidecar.memory.granted for sidecar in sidecars) <= process.limit // 2
    held = sum(stream._window._buffered + sum(map(len, stream.pending or ())) for stream in streams)
    assert held == sum(sidecar.memory.used for sidecar in sidecars)
    last_large_reads = len(sidecars) * READ_MAX_BYTES
    assert held <= process.limit + last_large_reads + len(streams) * (MIN_WINDOW_BYTES + READ_FIRST_BYTES)


@pytest.mark.parametrize("seed", range(12))
def test_memory_is_bounded_and_streams_that_are_read_progress(seed: int) -> None:
    rng = random.Random(seed)
    process = ProcessMemory(rng.choice((1, 2, 4)) << 20)
    sidecars = [Sidecar() for _ in range(rng.randint(1, 3))]
    process.share([sidecar.memory for sidecar in sidecars])
    widens = rng.random() < 0.5
    for sidecar in sidecars:
        sidecar.core.widens_windows = widens
    invariants = Invariants()
    for _ in range(400):
        sidecar = sidecars[int(rng.random() ** 2 * len(sidecars))]
        action = rng.choices(("call", "send", "stall", "read", "end"), (20, 40, 30, 5, 2))[0]
        if action == "call" or not sidecar.calls:
            if not sidecar.call():
                is_heaviest = sidecar.memory.used == max(item.memory.used for item in sidecars)
                assert sidecar.memory.used > process.reserve
                assert is_heaviest or process.used > process.limit
            continue
        call = rng.choice(sidecar.calls)
        app = rng.choice(call)
        if action == "end":
            sidecar.calls.remove(call)
            app.stream.abort()
        elif action == "read":
            app.stream.resume_reading()
        elif action == "stall":
            app.stream.pause_reading()
        for _ in range(3 if action in ("send", "stall") else 0):
            call[app is call[0]].send()
            sidecar.exchange()
        sidecar.exchange()
        check_bounds(process, sidecars)
        for end in call:
            invariants.check_stream(end.stream, is_peer_paused=end.is_paused)

    assert process.used > process.limit // 2, "the budget was under pressure"
    for sidecar in sidecars:
        for call in sidecar.calls[:3]:
            for sender, reader in (call, call[::-1]):
                reader.stream.resume_reading()
                sidecar.exchange()
                sender.send()
                sidecar.exchange()
                assert reader.received == sender.sent > 0
    for sidecar in sidecars:
        for _, app in sidecar.calls:
            app.stream.abort()
        assert (sidecar.memory.used, sidecar.memory.granted, sidecar.memory.overruns) == (0, 0, 0)
    assert process.used == process.granted == process.reserve * len(sidecars)


@pytest.mark.parametrize(
    ("session_max", "allowance", "window", "counted"),
    [(4096, 4096, 1024, 1008), (768, 4096, 768, 752), (4096, 368, 384, 368), (4096, 0, 256, 240)],
)
def test_the_worked_example_of_a_window(session_max: int, allowance: int, window: int, counted: int) -> None:
    arguments = (1024 * kib for kib in (512, 496, 256, 1024, session_max, allowance))
    assert next_window(*arguments) == (1024 * window, 1024 * counted)


def open_window(memory: MemoryBudget, wanted: int) -> int:
    size, counted = next_window(MIN_WINDOW_BYTES, 0, 0, wanted, wanted, memory.allowance(0))
    memory.grant(counted)
    return size


def test_a_sidecar_keeps_its_reserve_whatever_the_others_hold() -> None:
    process = ProcessMemory(1 << 24)
    greedy, modest = MemoryBudget(), MemoryBudget()
    process.share([greedy, modest])
    for _ in range(2000):
        open_window(greedy, 1 << 24)
    greedy.hold(process.limit)
    modest.hold(process.reserve)
    assert (greedy.is_exceeded, modest.is_scarce, modest.is_low, modest.is_exceeded) == (True, False, False, False)
    assert open_window(modest, process.reserve) == process.reserve


def test_a_sidecar_that_leaves_takes_its_usage_along() -> None:
    process = ProcessMemory(1 << 24)
    leaving, staying = MemoryBudget(), MemoryBudget()
    leaving.hold(5 << 20)
    process.share([leaving, staying])
    assert process.used == (5 << 20) + process.reserve
    process.share([staying])
    leaving.hold(-(5 << 20))
    assert process.used == process.reserve


def test_incomplete_heads_do_not_lock_out_complete_requests() -> None:
    memory = MemoryBudget(100_000)
    assert memory.recount(0, 80_000)
    assert (memory.is_low, memory.refuses_calls) == (True, False)
