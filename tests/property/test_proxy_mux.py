"""The mux layer with arbitrary bytes, sizes and backpressure."""

import contextlib
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from proxy.errors import MuxError
from proxy.mux import frames
from proxy.mux.core import OUT_MAX_BYTES, TURN_BYTES, MuxCore, MuxStream
from proxy.mux.flow import (
    BASE_WINDOW_BYTES,
    MAX_WINDOW_BYTES,
    NEAR_WINDOW_BYTES,
    GrowthBudget,
    ReceiveWindow,
    window_for,
)
from proxy.net.memory_budget import MemoryBudget
from tests.support.sidecars.invariants import Invariants, check_stream_ends
from tests.support.sidecars.mux_wire import Side, Wire

control_kinds = st.sampled_from([frames.FIN, frames.WINDOW, frames.OPEN, frames.ACCEPT, frames.REFUSE, frames.RESET])


whole_frames = st.one_of(
    st.tuples(st.just(frames.DATA), st.integers(1, 2**32 - 1), st.binary(min_size=1, max_size=3000)),
    st.tuples(control_kinds, st.integers(1, 2**32 - 1), st.binary(max_size=200)),
    st.tuples(st.sampled_from([frames.PING, frames.PONG, frames.GOAWAY]), st.just(0), st.binary(max_size=8)),
)


@given(st.lists(whole_frames, max_size=12), st.data())
def test_frames_round_trip_however_they_are_split(wanted: list[tuple[int, int, bytes]], data: st.DataObject) -> None:
    wire = b"".join(frames.frame(*each) for each in wanted)
    parser = frames.FrameParser()
    got: list[list[Any]] = []
    position = 0
    open_data = 0  # bytes still to come of the DATA frame that is being put together
    while position < len(wire):
        step = data.draw(st.integers(1, max(1, min(len(wire) - position, 2000))))
        for kind, stream_id, payload in parser.feed(wire[position : position + step]):
            if kind == frames.DATA and open_data:
                got[-1][2] = bytes(got[-1][2]) + bytes(payload)
                open_data -= len(payload)
            else:
                if kind == frames.DATA:
                    open_data = len(wanted[len(got)][2]) - len(payload)
                got.append([kind, stream_id, bytes(payload)])
        assert len(parser._tail) < frames.HEADER_BYTES + frames.MAX_CONTROL_BYTES
        position += step
    assert [tuple(each) for each in got] == wanted


@given(st.lists(st.binary(max_size=500), max_size=20))
def test_any_bytes_give_frames_or_an_error(chunks: list[bytes]) -> None:
    parser = frames.FrameParser()
    with contextlib.suppress(MuxError):
        for chunk in chunks:
            for kind, _, payload in parser.feed(chunk):
                assert kind == frames.DATA or len(payload) <= frames.MAX_CONTROL_BYTES
            assert len(parser._tail) < frames.HEADER_BYTES + frames.MAX_CONTROL_BYTES


@given(st.lists(st.binary(max_size=300), max_size=20), st.booleans())
def test_any_bytes_leave_a_core_alive_or_end_it_with_an_error(chunks: list[bytes], accepting: bool) -> None:
    core = MuxCore(acceptor=(lambda stream: stream.accept()) if accepting else None)
    with contextlib.suppress(MuxError):
        for chunk in chunks:
            core.receive(chunk)
            core.take_output()


@pytest.mark.parametrize("data", [b"x", b"x" * 20_000])
def test_a_data_frame_also_disconnects_a_peer_that_never_reads(data: bytes) -> None:
    core = MuxCore(acceptor=lambda stream: stream.accept())
    core.widens_windows = True
    core.receive(frames.frame(frames.OPEN, 1, b"web"))
    core.send_control(bytes(OUT_MAX_BYTES))
    with pytest.raises(MuxError, match="is not reading"):
        core.receive(frames.header(frames.DATA, 1, len(data)) + data)


@pytest.mark.parametrize("take_crossing", [False, True])
def test_a_stream_that_races_a_goaway_is_accepted_if_there_may_be_no_other_instance(take_crossing: bool) -> None:
    taken: list[MuxStream] = []
    core = MuxCore(acceptor=taken.append)
    core.go_away(frames.DRAINING, "replaced", take_crossing)
    core.receive(frames.frame(frames.OPEN, 1, b"api"))
    assert len(taken) == take_crossing
    core.receive(frames.frame(frames.PONG, 0))  # now the peer knows
    core.receive(frames.frame(frames.OPEN, 3, b"api"))
    assert len(taken) == take_crossing


actions = st.one_of(
    st.tuples(st.just("send"), st.integers(0, 3), st.booleans(), st.integers(1, 200_000)),
    st.tuples(st.just("take"), st.integers(0, 3), st.booleans(), st.booleans()),
    st.tuples(st.just("end"), st.integers(0, 3), st.booleans(), st.none()),
    st.tuples(st.just("flush"), st.none(), st.booleans(), st.booleans()),
    st.tuples(st.just("deliver"), st.none(), st.booleans(), st.integers(1, 100_000)),
)


@settings(max_examples=150, deadline=None)
@given(st.lists(actions, max_size=60))
def test_streams_always_deliver_everything_in_order(steps: list[tuple[str, int, bool, object]]) -> None:
    wire = Wire()
    clients = [wire.open() for _ in range(4)]
    wire.settle()
    pairs = list(zip(clients, wire.servers, strict=True))
    sent: dict[Side, bytearray] = {side: bytearray() for pair in pairs for side in pair}
    ended: set[Side] = set()
    invariants = Invariants()
    for action, index, at_client, argument in steps:
        core = wire.client if at_client else wire.server
        if action == "flush":
            core.blocked = bool(argument)
            wire.flush(core)
        elif action == "deliver":
            assert isinstance(argument, int)
            wire.deliver(core, argument)
        else:
            side = pairs[index][0 if at_client else 1]
            stream = side.stream
            assert stream is not None
            if action == "take":
                (stream.resume_reading if argument else stream.pause_reading)()
            elif action == "end" and side not in ended:
                ended.add(side)
                stream.write_eof()
            elif action == "send" and side not in ended and not side.paused:
                assert isinstance(argument, int)
                data = bytes((len(sent[side]) + offset) % 251 for offset in range(0, argument, 997)) * 997
                data = data[:argument]
                sent[side] += data
                stream.write(data)
        for client, server in pairs:
            check_stream_ends(client.stream, server.stream)
            for side in (client, server):
                invariants.check_stream(side.stream, is_peer_paused=side.paused)
    for pair in pairs:
        for side in pair:
            assert side.stream is not None
            side.stream.resume_reading()
    wire.settle()
    for client, server in pairs:
        for sender, receiver in ((client, server), (server, client)):
            assert bytes(receiver.got) == bytes(sent[sender])
            assert receiver.ended == (sender in ended)
            assert receiver.error is None
            assert not sender.paused
        assert client.stream is not None
        assert client.stream.closed == (client in ended and server in ended)
    assert (wire.client.memory.used, wire.server.memory.used) == (0, 0)


def test_a_paused_stream_buffers_no_more_than_its_window() -> None:
    wire = Wire()
    slow, quick = wire.open(), wire.open()
    wire.settle()
    assert wire.servers[0].stream is not None
    wire.servers[0].stream.pause_reading()
    assert slow.stream is not None
    assert quick.stream is not None
    while not slow.paused:
        slow.stream.write(bytes(50_000))
        wire.settle()
    assert len(wire.servers[0].got) <= BASE_WINDOW_BYTES
    assert 0 < wire.server.memory.used <= BASE_WINDOW_BYTES
    assert wire.client.memory.used >= 1
    quick.stream.write(b"still moving")
    wire.settle()
    assert bytes(wire.servers[1].got) == b"still moving"


def test_windows_grow_to_the_bandwidth_delay_product() -> None:
    assert window_for(0.0001) == window_for(0.0) == NEAR_WINDOW_BYTES
    assert NEAR_WINDOW_BYTES < window_for(0.002) < MAX_WINDOW_BYTES
    assert window_for(0.05) == window_for(float("inf")) == MAX_WINDOW_BYTES
    budget = GrowthBudget(1 << 30)
    budget.window_max = NEAR_WINDOW_BYTES
    window = ReceiveWindow(budget, MemoryBudget(), BASE_WINDOW_BYTES)
    for _ in range(10):
        window.received(window.size // 2 + 1)
    assert window.size == NEAR_WINDOW_BYTES


@pytest.mark.parametrize("streams", [1, 2, 3])
def test_a_lone_stream_sends_at_once_and_competing_streams_take_turns(streams: int) -> None:
    wire = Wire()
    wire.server.widens_windows = True
    sides = [wire.open() for _ in range(streams)]
    wire.settle()
    wire.client.blocked = True
    for side in sides:
        assert side.stream is not None
        side.stream.write(b"d" * BASE_WINDOW_BYTES)
    wire.client.blocked = False
    sent: list[tuple[int, int]] = []
    while wire.client.waiting:
        wire.client.pump()
        parsed = frames.FrameParser().feed(b"".join(wire.client.take_output()))
        sent += [(stream_id, len(payload)) for kind, stream_id, payload in parsed if kind == frames.DATA]
    ids = [side.stream.id for side in sides if side.stream is not None]
    if streams == 1:
        assert sent == [(ids[0], BASE_WINDOW_BYTES)]
        return
    turns = sent[:streams]
    assert [stream_id for stream_id, _ in turns] == ids
    assert {size for _, size in turns} == {TURN_BYTES}
    for stream_id in ids:
        assert sum(size for each, size in sent if each == stream_id) == BASE_WINDOW_BYTES
