"""Trace context: parsing, propagation and sampling decisions."""

import pytest

from proxy.message.headers import Headers, headers_of
from proxy.telemetry.tracing import Tracer, read_traceparent, trace_id_of

TRACE, PARENT = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
VALID = f"00-{TRACE}-{PARENT}-01".encode()


class Dice:
    """Gives the numbers 1, 2, 3 … as random bytes."""

    def __init__(self, first: int = 1) -> None:
        self.next = first

    def __call__(self, size: int) -> bytes:
        given, self.next = self.next, self.next + 1
        return given.to_bytes(size, "big")


@pytest.mark.parametrize(
    "value",
    [
        b"", b"x", b"-", b"00", b"00-", f"ff-{TRACE}-{PARENT}-01".encode(), f"fg-{TRACE}-{PARENT}-01".encode(),
        f"0-{TRACE}-{PARENT}-01".encode(), f"000-{TRACE}-{PARENT}-01".encode(), f".0-{TRACE}-{PARENT}-01".encode(),
        f"00-{'0' * 32}-{PARENT}-01".encode(), f"00-{TRACE}-{'0' * 16}-01".encode(),
        f"00-{TRACE.upper()}-{PARENT}-01".encode(), f"00-{TRACE}-{PARENT.upper()}-01".encode(),
        f"00-{TRACE}0-{PARENT}-01".encode(), f"00-{TRACE[1:]}-{PARENT}-01".encode(),
        f"00-{TRACE}-{PARENT}0-01".encode(), f"00-{TRACE}-{PARENT[1:]}-01".encode(),
        f"00-{TRACE}-{PARENT}-1".encode(), f"00-{TRACE}-{PARENT}-001".encode(), f"00-{TRACE}-{PARENT}-0A".encode(),
        f"00-{TRACE}-{PARENT}".encode(), f"00-{TRACE}-{PARENT}-".encode(), f"00-{TRACE}-{PARENT}-.0".encode(),
        VALID + b"\n", VALID + b" ", b" " + VALID, VALID + b".", VALID + b"-", VALID + b"-what-comes-later",
        f"cc-{TRACE}-{PARENT}-01.later".encode(), f"cc-{TRACE}-{PARENT}-0".encode(), VALID * 100,
    ],
)  # fmt: skip
def test_an_invalid_trace_context_is_ignored(value: bytes) -> None:
    assert read_traceparent(value) is None
    assert trace_id_of(Headers([(b"traceparent", value)])) == ""


@pytest.mark.parametrize("version", ["00", "01", "cc", "fe"])
@pytest.mark.parametrize("flags", [0x00, 0x01, 0x02, 0x03, 0x08, 0x09, 0xFF])
def test_a_trace_context_is_parsed(version: str, flags: int) -> None:
    found = read_traceparent(f"{version}-{TRACE}-{PARENT}-{flags:02x}".encode())
    assert found is not None
    assert found == (TRACE, PARENT, flags)
    assert found.sampled is bool(flags & 1)


def test_a_later_version_may_have_extra_fields() -> None:
    assert read_traceparent(f"cc-{TRACE}-{PARENT}-01-what-comes-later".encode()) == (TRACE, PARENT, 1)


def test_a_repeated_traceparent_is_ignored() -> None:
    assert trace_id_of(headers_of([(b"host", b"x"), (b"traceparent", VALID)])) == TRACE
    assert trace_id_of(headers_of([(b"traceparent", VALID), (b"traceparent", VALID)])) == ""
    assert trace_id_of(headers_of([])) == ""


# What a sidecar makes of it


FIELDS = [
    (b"host", b"db:80"),
    (b"traceparent", VALID),
    (b"tracestate", b"a=1"),
    (b"x", b"y"),
    (b"tracestate", b"b=2"),
]
LINES = [b"Host: db:80", b"TraceParent: " + VALID, b"tracestate: a=1", b"X: y", b"TraceState: b=2"]


def test_a_sampled_request_is_forwarded_as_a_child_of_our_span() -> None:
    trace = Tracer(random=Dice()).begin(headers_of(FIELDS))
    assert trace is not None
    assert trace.recorded
    assert (trace.trace_id, trace.parent_id, trace.span_id) == (TRACE, PARENT, "0000000000000001")
    assert (trace.host, trace.state) == (b"db:80", b"a=1,b=2")
    ours = f"00-{TRACE}-0000000000000001-01".encode()
    assert trace.propagate(headers_of(FIELDS)).fields() == [FIELDS[0], *FIELDS[2:], (b"traceparent", ours)]
    assert trace.propagate(Headers(None, b"\r\n" + b"\r\n".join(LINES))).block().split(b"\r\n")[1:] == [
        LINES[0],
        *LINES[2:],
        b"traceparent: " + ours,
    ]
    assert FIELDS[1] == (b"traceparent", VALID), "heads that were seen before are kept: nobody changes their lists"
    assert LINES[1] == b"TraceParent: " + VALID


@pytest.mark.parametrize(("came", "sent"), [("01", "01"), ("03", "03"), ("09", "01"), ("ff", "03")])
def test_known_flags_are_preserved(came: str, sent: str) -> None:
    trace = Tracer(random=Dice()).begin(headers_of([(b"traceparent", f"00-{TRACE}-{PARENT}-{came}".encode())]))
    assert trace is not None
    assert trace.traceparent() == f"00-{TRACE}-0000000000000001-{sent}".encode()


def test_a_later_version_is_forwarded_as_the_supported_version() -> None:
    trace = Tracer(random=Dice()).begin(headers_of([(b"traceparent", f"cc-{TRACE}-{PARENT}-01-more".encode())]))
    assert trace is not None
    assert trace.traceparent() == f"00-{TRACE}-0000000000000001-01".encode()


@pytest.mark.parametrize("ratio", [0.0, 1.0])
def test_an_unsampled_request_is_forwarded_unchanged(ratio: float) -> None:
    fields = [(b"traceparent", f"00-{TRACE}-{PARENT}-00".encode()), (b"tracestate", b"a=1")]
    assert Tracer(ratio).begin(headers_of(fields)) is None


def test_a_request_without_context_is_forwarded_unchanged() -> None:
    assert Tracer().begin(headers_of([(b"host", b"db"), (b"x", b"y")])) is None


@pytest.mark.parametrize(
    "brought",
    [[(b"traceparent", b"00-abc-def-01")], [(b"traceparent", VALID)] * 2, [],
     [(b"traceparent", VALID), (b"traceparent", b"")]],
    ids=["malformed", "twice", "none", "one of two empty"],
)  # fmt: skip
def test_context_without_a_valid_parent_is_not_forwarded(brought: list[tuple[bytes, bytes]]) -> None:
    fields = [(b"host", b"db"), *brought, (b"tracestate", b"a=1")]
    trace = Tracer().begin(headers_of(fields))
    assert trace is not None
    assert (trace.trace_id, trace.recorded) == ("", False)
    assert trace.propagate(headers_of(fields)).fields() == [(b"host", b"db")]
    assert trace.propagate(Headers(fields)).fields() == [(b"host", b"db")]


def test_an_oversized_tracestate_is_forwarded_but_not_exported() -> None:
    fields = [(b"traceparent", VALID), (b"tracestate", b"a=" + b"x" * 600)]
    trace = Tracer().begin(headers_of(fields))
    assert trace is not None
    assert trace.state == b""
    assert fields[1] in trace.propagate(headers_of(fields)).fields()


# Beginning traces


def test_a_trace_may_begin_here() -> None:
    trace = Tracer(1.0, Dice()).begin(headers_of([(b"host", b"db"), (b"tracestate", b"a=1")]))
    assert trace is not None
    assert trace.recorded
    assert (trace.trace_id, trace.parent_id) == (f"{1:032x}", "")
    assert trace.propagate(headers_of([(b"tracestate", b"a=1")])).fields() == [
        (b"traceparent", f"00-{1:032x}-{2:016x}-03".encode())  # our ids are random, and say so
    ]


def test_an_invalid_context_starts_a_new_trace() -> None:
    trace = Tracer(1.0, Dice()).begin(headers_of([(b"traceparent", VALID), (b"traceparent", VALID)]))
    assert trace is not None
    assert trace.trace_id == f"{1:032x}"


def test_the_unsampled_decision_is_propagated() -> None:
    half = Tracer(0.5, Dice(first=(1 << 55) - 1))
    below, above = half.begin(headers_of([])), Tracer(0.5, Dice(first=1 << 55)).begin(headers_of([]))
    assert below is not None
    assert above is not None
    assert (below.recorded, above.recorded) == (False, True)
    assert below.traceparent().endswith(b"-02")


def test_ids_are_never_zero() -> None:
    trace = Tracer(1.0, Dice(first=0)).begin(headers_of([]))
    assert trace is not None
    assert trace.trace_id == f"{1:032x}"


def test_the_sampling_ratio_is_respected() -> None:
    tracer = Tracer(0.1)
    recorded = sum(trace.recorded for _ in range(20_000) if (trace := tracer.begin(headers_of([]))) is not None)
    assert 1_700 < recorded < 2_300  # seven standard deviations
