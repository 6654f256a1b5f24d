"""Mux stream flow control: window accounting, grants and violations."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from proxy.errors import MuxError
from proxy.mux import frames
from proxy.mux.core import MuxCore, MuxStream
from proxy.mux.flow import (
    BASE_WINDOW_BYTES,
    MAX_WINDOW_BYTES,
    GrowthBudget,
    ReceiveWindow,
    SendCredit,
)
from proxy.net.channel import Channel, Data
from proxy.net.memory_budget import MIN_WINDOW_BYTES, MemoryBudget
from tests.support.sidecars.invariants import Invariants

OVERRUN_BYTES = 4 * 1024 * 1024
"""More than a window reaches in these tests."""


@given(
    st.lists(st.tuples(st.integers(1, 300_000), st.booleans()), max_size=40),
    st.sampled_from([MIN_WINDOW_BYTES, BASE_WINDOW_BYTES]),
    st.sampled_from([0, 1 << 20, 1 << 30]),
)
def test_window_and_credit_agree_and_stay_bounded(steps: list[tuple[int, bool]], initial: int, limit: int) -> None:
    """What the sender may send is exactly what the receiver will take, at most the largest window."""
    budget = GrowthBudget(1 << 20)
    memory = MemoryBudget(limit)
    credit, window = SendCredit(initial), ReceiveWindow(budget, memory, initial)
    for wanted, taking in steps:
        if taking:
            credit.grant(window.resume())
        else:
            window.pause()
        sent = min(wanted, credit.left)
        if sent:
            credit.left -= sent
            credit.grant(window.received(sent))
        assert credit.left == window.left
        assert window.size <= MAX_WINDOW_BYTES
        if taking:
            assert credit.left > 0, "an app that takes is never starved"
    window.close()
    assert (budget.left, memory.granted, memory.used) == (1 << 20, 0, 0)


def test_sending_beyond_the_window_is_an_error() -> None:
    window = ReceiveWindow(GrowthBudget(0), MemoryBudget(), BASE_WINDOW_BYTES)
    window.pause()
    window.received(BASE_WINDOW_BYTES)
    with pytest.raises(MuxError, match="beyond"):
        window.received(1)


class Sink:
    """A stream's peer that keeps what comes, and whether the stream is to be read."""

    def __init__(self) -> None:
        self.peer: Channel = self
        self.got = bytearray()
        self.pauses_at = -1
        self.stream: MuxStream | None = None

    def write(self, data: Data) -> None:
        self.got += data
        if 0 <= self.pauses_at <= len(self.got) and self.stream is not None:
            self.stream.pause_reading()

    def write_eof(self) -> None:
        pass

    def abort(self, error: Exception | None = None) -> None:
        self.got += b"<cut>"

    def pause_reading(self) -> None:
        pass

    def resume_reading(self) -> None:
        pass


class Taker:
    """An accepting core with one stream open, under a memory budget of its own."""

    def __init__(self) -> None:
        self.sink = Sink()
        self.core = MuxCore(acceptor=self._accept, memory=MemoryBudget(400_000))
        self.core.widens_windows = True
        self.core.receive(frames.frame(frames.OPEN, 1, b"web"))
        self.error = ""
        self._invariants = Invariants()

    def _accept(self, stream: MuxStream) -> None:
        self.sink.stream, stream.peer = stream, self.sink
        stream.accept()

    def receive(self, *pieces: bytes) -> None:
        try:
            for piece in pieces:
                if not self.error:
                    self.core.receive(piece)
        except MuxError as error:
            self.error = str(error)
        self._invariants.check_stream(self.sink.stream)

    def overrun(self) -> str:
        """Send more than any window takes; the error says by how much, and so what the window had left."""
        size = OVERRUN_BYTES
        self.receive(frames.header(frames.DATA, 1, size) + bytes(size))
        return self.error

    def state(self) -> list[object]:
        stream, core = self.sink.stream, self.core
        assert stream is not None
        return [
            bytes(self.sink.got), self.error, b"".join(core.out), core.out_bytes, sorted(core.streams), stream.closed,
            (core.memory.used, core.memory.granted, core.memory.overruns, core.growth.left),
        ]  # fmt: skip


data_steps = st.one_of(
    st.tuples(st.just("data"), st.integers(1, 70_000)),
    st.tuples(st.just("data"), st.integers(1, 300)),
    st.tuples(st.sampled_from(["pause", "resume", "other", "fin", "gone"]), st.just(0)),
    st.tuples(st.just("pause at"), st.integers(0, 200_000)),
)


@settings(max_examples=300, deadline=None)
@given(st.lists(data_steps, max_size=40))
def test_the_single_frame_fast_path_matches_the_general_path(steps: list[tuple[str, int]]) -> None:
    """The short way and the long one hand on, count, grant, hold and refuse the same."""
    short, long = Taker(), Taker()
    for action, size in steps:
        for taker in (short, long):
            stream = taker.sink.stream
            assert stream is not None
            if action == "pause":
                stream.pause_reading()
            elif action == "resume":
                stream.resume_reading()
            elif action == "pause at":
                taker.sink.pauses_at = size
        if action in ("pause", "resume", "pause at"):
            continue
        stream_id = {"other": 3, "gone": 2}.get(action, 1)
        frame = frames.frame(frames.FIN, 1) if action == "fin" else frames.header(frames.DATA, stream_id, size or 5)
        frame += b"" if action == "fin" else b"d" * (size or 5)
        short.receive(frame)
        long.receive(frame[:5], frame[5:])
        assert short.state() == long.state()
    assert short.overrun() == long.overrun()


@settings(max_examples=300, deadline=None)
@given(st.lists(data_steps, max_size=40))
def test_a_streams_inline_accounting_matches_its_window(steps: list[tuple[str, int]]) -> None:
    taker, growth, memory = Taker(), GrowthBudget(64 * 1024 * 1024), MemoryBudget(400_000)
    twin = ReceiveWindow(growth, memory, MIN_WINDOW_BYTES)
    twin.widen()
    stream = taker.sink.stream
    assert stream is not None
    for action, size in steps:
        taker.core.take_output()
        wanted = 0
        if action == "pause":
            stream.pause_reading()
            twin.pause()
        elif action == "resume":
            wanted = 0 if twin.reading else twin.resume()
            stream.resume_reading()
        elif action == "data" and size <= twin.left:
            wanted = twin.received(size)
            taker.receive(frames.header(frames.DATA, 1, size) + b"d" * size)
        granted = b"".join(taker.core.take_output())
        assert granted == (frames.window(1, wanted) if wanted else b"")
        assert (taker.core.memory.used, taker.core.memory.granted) == (memory.used, memory.granted)
    assert taker.overrun() == f"peer sent {OVERRUN_BYTES - twin.left} bytes beyond the stream's window"
