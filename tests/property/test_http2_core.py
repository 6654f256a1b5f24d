"""Our HTTP/2 core compared with the ``h2`` package: given the same frames, both reach the same result.

Each example is the history of one connection: valid and invalid incoming frames, interleaved with local actions.
After each step both must have the same events, windows and outgoing frames. Both must also close the connection
together, with two exceptions. Ours may be stricter where :func:`stricter` gives a reason. And for stream errors,
mainly malformed messages (RFC 9113, section 8.1.1), ours resets the stream where the package closes the connection,
with the same code.
"""

import struct
from typing import Any

import pytest
from hpack import Encoder
from hypothesis import example, given, settings
from hypothesis import strategies as st

from proxy.http.h2.core import Http2Core
from proxy.http.h2.errors import Http2Error
from proxy.http.h2.frames import PREFACE, frame
from tests.support.http.http2_pair import ACK, SETTINGS, STREAMS_MAX, WINDOW, Pair, frames_of, told_by_us

ids = st.sampled_from([1, 1, 1, 3, 3, 5, 5, 7, 9, 2, 4, 0])


good_requests = st.sampled_from(
    [
        [(b":method", b"POST"), (b":scheme", b"http"), (b":authority", b"a"), (b":path", b"/a")],
        [(b":method", b"GET"), (b":scheme", b"http"), (b":path", b"/b"), (b"host", b"a"), (b"te", b"trailers")],
        [(b":method", b"CONNECT"), (b":authority", b"a:1")],
    ]
)


good_responses = st.sampled_from(
    [[(b":status", b"200")], [(b":status", b"404"), (b"x", b"y")], [(b":status", b"100")], [(b":status", b"103")]]
)


good_trailers = st.sampled_from([[(b"grpc-status", b"0")], [(b"x", b"y"), (b"cookie", b"a"), (b"cookie", b"b")], []])


pieces = st.sampled_from(
    [
        (b":method", b"GET"), (b":method", b"HEAD"), (b":scheme", b"https"), (b":authority", b"a"),
        (b":authority", b"b"), (b":path", b"/"), (b":path", b""), (b":status", b"200"), (b":status", b"100"),
        (b":protocol", b"websocket"), (b":other", b"x"), (b"host", b"a"), (b"host", b"b"), (b"te", b"trailers"),
        (b"te", b"gzip"), (b"te", b"Trailers"), (b"connection", b"close"), (b"keep-alive", b"1"),
        (b"proxy-connection", b"x"), (b"upgrade", b"h2c"), (b"transfer-encoding", b"chunked"), (b"x", b" y"),
        (b"x", b"y\t"), (b"x", b"a\nb"), (b"x", b"a\rb"), (b"x", b"a\0b"), (b"x", b""), (b"", b"x"), (b"X", b"y"),
        (b"x y", b"z"), (b"x\x7f", b"z"), (b"x\x80", b"z"), (b"x:", b"z"), (b"x:y", b"z"), (b"x", b"\x80\xff"),
        (b":", b"x"), (b"content-length", b"0"), (b"content-length", b"3"), (b"content-length", b"5"),
        (b"content-length", b"+3"), (b"content-length", b""), (b"content-length", b"3, 3"),
        (b"content-length", b"3_0"), (b"cookie", b"a=1"), (b"cookie", b"b=2"), (b"expect", b"100-continue"),
    ]
)  # fmt: skip


@st.composite
def field_lists(draw: st.DrawFn) -> list[tuple[bytes, bytes]]:
    """Field lists of every kind, with a few pieces more, fewer, or elsewhere."""
    fields = list(draw(good_requests | good_responses | good_trailers))
    for _ in range(draw(st.sampled_from([0, 0, 0, 1, 1, 2]))):
        place = draw(st.integers(0, len(fields)))
        if draw(st.booleans()) or not fields:
            fields.insert(place, draw(pieces))
        else:
            fields.pop(place % len(fields))
    return fields


bodies = st.sampled_from([b"", b"abc", b"hello", b"x" * 16000])


ways = st.sampled_from(["", "", "", "pad", "prio", "cut"])


steps = st.one_of(
    st.tuples(st.just("headers"), ids, field_lists(), st.booleans(), ways),
    st.tuples(st.just("headers"), ids, good_requests | good_responses, st.booleans(), st.just("")),
    st.tuples(st.just("data"), ids, bodies, st.booleans(), st.sampled_from([-1, -1, -1, 0, 3, 255])),
    st.tuples(st.just("rst"), ids, st.integers(0, 14)),
    st.tuples(st.just("window"), ids, st.sampled_from([1, 1000, 70_000, 0, (1 << 31) - 1, (1 << 31) - 65_536])),
    st.tuples(st.just("settings"), st.sampled_from([1, 2, 3, 4, 4, 5, 6, 8, 9, 255]), st.sampled_from(
        [0, 1, 2, 100, 4096, 16384, 65535, 70_000, (1 << 24) - 1, 1 << 24, (1 << 31) - 1, 1 << 31, (1 << 32) - 1])),
    st.tuples(st.just("ping"), st.booleans(), st.sampled_from([8, 8, 8, 7, 9, 0])),
    st.tuples(st.just("goaway"), st.integers(0, 9), st.sampled_from([8, 8, 12, 7])),
    st.tuples(st.just("raw"), st.sampled_from([0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 11, 99]), st.integers(0, 255), ids,
              st.binary(max_size=12)),
    st.tuples(st.just("open"), st.sampled_from([b"POST", b"GET", b"HEAD"]), st.booleans()),
    st.tuples(st.just("open"), st.sampled_from([b"POST", b"GET", b"HEAD"]), st.booleans()),
    st.tuples(st.just("answer"), ids, st.booleans()),
    st.tuples(st.just("send"), ids, st.sampled_from([0, 10, 20_000]), st.booleans()),
    st.tuples(st.just("reset"), ids),
    st.tuples(st.just("give"), ids, st.sampled_from([1, 5000, 70_000])),
)  # fmt: skip


def stricter(pair: Pair, step: tuple[Any, ...], data: bytes) -> str:
    """Return why ours may end the connection here and the package does not; empty where it may not."""
    kind, flags, at, _ = frames_of(data)[0]
    if kind == 5:
        return "a push that is not whole is a push"
    if kind == 3 and at > max(pair.theirs.highest_inbound_stream_id, pair.theirs.highest_outbound_stream_id):
        return "RST_STREAM of an idle stream (section 6.4)"
    if kind == 3 and at % 2 == 0:
        return "the same, of those that nobody opens"
    if kind == 1 and pair.client and at % 2 == 0:
        return "a client opens no stream for a server"
    if (
        kind == 1
        and step[0] == "headers"
        and any(
            name == b"cookie" and any(after[:1] == b":" for after, _ in step[2][place:])
            for place, (name, _) in enumerate(step[2])
        )
    ):
        return "a cookie before :path; the package puts cookies at the end, then looks (section 8.3)"
    if kind == 1 and flags & 1 and step[0] == "headers" and any(name == b"content-length" for name, _ in step[2]):
        return "a length is declared, and there is no body (section 8.1.1)"
    if kind == 1 and step[0] == "headers" and at in pair.theirs.streams and flags & 1:
        stream = pair.theirs.streams[at]
        if stream._expected_content_length not in (None, stream._actual_content_length):
            return "trailers end a body that is not as long as was said (section 8.1.1)"
    if kind == 1 and flags & 8 and flags & 32:
        return "a priority that is partly padding (section 6.2)"
    return ""


A_REQUEST = [(b":method", b"GET"), (b":scheme", b"http"), (b":authority", b"a"), (b":path", b"/")]


def late_hint(pair: Pair, step: tuple[Any, ...]) -> bool:
    """Whether an informational response comes on a stream that was cancelled. It was under way then: not its sender's
    fault, but the package ends the connection."""
    stream = pair.theirs.streams.get(step[1])
    informational = any(name == b":status" and value[:1] == b"1" for name, value in step[2])
    return (
        informational and stream is not None and stream.state_machine.state.name in ("CLOSED", "HALF_CLOSED_REMOTE")
    )


def apply(pair: Pair, step: tuple[Any, ...]) -> None:
    what, *rest = step
    if what == "headers":
        at, fields, end, how = rest
        block, flags = pair.block(fields), int(end)
        if how == "cut" and at:
            cut = len(block) // 2
            data = frame(1, flags, at, block[:cut]) + frame(9, 4, at, block[cut:])
        else:
            if how == "prio":
                block, flags = struct.pack(">LB", 11, 7) + block, flags | 32
            if how == "pad":
                block, flags = b"\x05" + block + bytes(5), flags | 8
                if len(block) <= 6:
                    return  # of this the package thinks otherwise: it takes no padding of an empty block
            data = frame(1, flags | 4, at, block)
        # A stream that was passed over, and reset for what came on it: ours heeds nothing more of it.
        lenient = late_hint(pair, step) or (step[1] in pair.cancelled and step[1] not in pair.theirs.streams)
        pair.come(data, strict=stricter(pair, step, data), lenient=lenient)
    elif what == "data":
        at, body, end, pad = rest
        flags = int(end) | (8 if pad >= 0 else 0)
        data = frame(0, flags, at, (bytes([pad]) + body + bytes(pad)) if pad >= 0 else body)
        pair.come(data)
    elif what == "raw":
        kind, flags, at, payload = rest
        if kind == 1 and (flags & 8 or flags & 32 or not flags & 4):
            return  # padding, priorities and pieces: above
        data = frame(kind, flags, at, payload)
        if kind == 4 and len(payload) > 6:
            return  # one setting at a time: of several the package heeds the last alone
        if kind == 0 and flags & 8 and not payload:
            return
        if kind in (7, 8) and payload[:1] >= b"\x80":
            return  # the reserved bit is to be ignored (6.8, 6.9); the package takes it for a part of the number
        pair.come(data, strict=stricter(pair, step, data))
    elif what == "rst":
        data = frame(3, 0, rest[0], struct.pack(">L", rest[1]))
        pair.come(data, strict=stricter(pair, step, data))
    elif what == "window":
        at, increment = rest
        stream = pair.theirs.streams.get(at)
        # What was on its way to a stream that is closed is ignored (5.1), even if it grants nothing.
        gone = at != 0 and (stream is None or stream.closed)
        pair.come(frame(8, 0, at, struct.pack(">L", increment)), lenient=gone and not increment)
    elif what == "settings":
        setting, value = rest
        if setting == 9:  # only the package implements RFC 9218, and rejects other values
            value %= 2
        pair.come(frame(4, 0, 0, struct.pack(">HL", setting, value)))
    elif what == "ping":
        pair.come(frame(6, int(rest[0]), 0, b"p" * rest[1]))
    elif what == "goaway":
        pair.come(frame(7, 0, 0, struct.pack(">LL", rest[0], 0).ljust(rest[1], b"d")[: rest[1]]))
    elif what == "open":
        pair.open(rest[0], end=rest[1])
    elif what == "answer":
        pair.answer(rest[0], end=rest[1])
    elif what == "send":
        pair.send(rest[0], rest[1], end=rest[2])
    elif what == "reset":
        pair.reset(rest[0])
    else:
        pair.give_back(*rest)


@pytest.mark.parametrize("client", [False, True])
@settings(max_examples=400, deadline=None)
@given(history=st.lists(steps, max_size=25))
@example(history=[("headers", 3, A_REQUEST, False, ""), ("window", 1, 0)])
@example(
    history=[("headers", 3, A_REQUEST, False, ""), ("data", 1, b"a", False, -1), ("headers", 1, A_REQUEST, False, "")]
)
def test_every_frame_sequence_matches_the_h2_package(client: bool, history: list[tuple[Any, ...]]) -> None:
    pair = Pair(client)
    for step in history:
        apply(pair, step)
        if pair.ended:
            return


@pytest.mark.parametrize("client", [False, True])
@settings(max_examples=300, deadline=None)
@given(fields=field_lists(), end=st.booleans(), after=st.booleans())
def test_header_validation_matches_the_h2_package(
    client: bool, fields: list[tuple[bytes, bytes]], end: bool, after: bool
) -> None:
    pair = Pair(client)
    pair.open(b"POST", end=False)
    if after:  # then they are trailers
        first = [(b":status", b"200")] if client else [
            (b":method", b"POST"), (b":scheme", b"http"), (b":authority", b"a"), (b":path", b"/a")
        ]  # fmt: skip
        apply(pair, ("headers", 1, first, False, ""))
    apply(pair, ("headers", 1, fields, end, ""))


@settings(max_examples=100, deadline=None)
@given(history=st.lists(steps, max_size=12), cuts=st.lists(st.integers(0, 400), max_size=20))
def test_chunking_of_input_makes_no_difference(history: list[tuple[Any, ...]], cuts: list[int]) -> None:
    encoder = Encoder()
    data = PREFACE + SETTINGS + ACK
    for step in history:
        if step[0] == "headers":
            data += frame(1, 4 + int(step[3]), step[1], encoder.encode(step[2]))
        elif step[0] == "data":
            data += frame(0, int(step[3]), step[1], step[2][:300])
        elif step[0] == "raw":
            data += frame(*step[1:])

    def play(pieces: list[bytes]) -> tuple[list[tuple[Any, ...]], int, bytes]:
        core = Http2Core(client=False, streams_max=STREAMS_MAX, stream_window=WINDOW, list_bytes_max=64 * 1024)
        told: list[tuple[Any, ...]] = []
        for piece in pieces:
            try:
                told += [told_by_us(event) for event in core.receive(piece)]
            except Http2Error as error:
                return told, error.code, core.take_output()
        return told, 0, core.take_output()

    whole, code, sent = play([data])
    places = sorted({min(cut, len(data)) for cut in cuts})
    pieces_ = [data[a:b] for a, b in zip([0, *places], [*places, len(data)], strict=True)]
    told, code_of_pieces, sent_of_pieces = play(pieces_)
    assert (code_of_pieces, sent_of_pieces) == (code, sent)
    # What came before a fault is not told when the fault is in the same read.
    assert told[: len(whole)] == whole
    if not code:
        assert told == whole
