"""The cases of the comparison, and what is observed in them.

The generator stays within the limits that ``docs/reference/http-forwarding.md`` lists as deliberate differences.
"""

import asyncio
import random
import zlib
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Literal, NamedTuple

from tests.support.http.peers import Fields

Protocol = Literal["stream", "http/1.0", "http/1.1", "h2"]
Framing = Literal["length", "chunks", "trailers", "eof"]
Route = Literal[
    "sidecars", "tcp-caller", "ingress", "ingress-tls", "terminating", "terminating-tls", "envoy-caller",
    "envoy-callee", "envoys",
]  # fmt: skip

ROUTES: tuple[Route, ...] = (
    "sidecars", "sidecars", "sidecars", "tcp-caller", "ingress", "ingress-tls", "ingress-tls", "terminating",
    "terminating-tls",
)  # fmt: skip
"""With ``tcp-caller``, only the server's sidecar parses HTTP."""
ENVOY_ROUTES: tuple[Route, ...] = ("envoy-caller", "envoy-callee", "envoys")
SIZES = (0, 1, 3000, 3000, 70_000, 70_000, 300_000, 300_000, 1_000_000)
HUGE = 6_000_000
"""More than the kernel buffers for one socket."""
TRAILERS: Fields = [(b"x-checksum", b"abc")]
STEPS = 12
"""A slow transfer pauses about this often."""


class Pace(NamedTuple):
    """How fast one side of a connection reads or writes."""

    bytes_per_s: float = 0.0
    """0 is unlimited."""
    piece: int = 1 << 20
    pause_at: int = 0
    """After this many bytes, it does nothing for ``pause_s``."""
    pause_s: float = 0.0

    @property
    def is_slow(self) -> bool:
        return bool(self.bytes_per_s or self.pause_s)


@dataclass(frozen=True)
class Body:
    size: int = 0
    framing: Framing = "length"
    cut: Literal["", "close", "reset"] = ""
    """How its sender ends the connection or the stream in the middle."""

    @property
    def content(self) -> bytes:
        return _noise()[: self.size]

    @property
    def sent(self) -> bytes:
        return _noise()[: self.size // 2 if self.cut else self.size]

    @property
    def trailers(self) -> Fields:
        return TRAILERS if self.framing == "trailers" else []


@cache
def _noise() -> bytes:
    return random.Random(0).randbytes(HUGE)


@dataclass(frozen=True)
class Call:
    """A request and its response, or the two directions of a byte stream."""

    request: Body = Body()
    response: Body = Body()
    idle_s: float = 0.0
    """How long the client waits before it."""
    expects_continue: bool = False
    upgrades: bool = False
    responds: Literal["after", "during", "instead"] = "after"
    """When the server responds, relative to reading the request's body. ``during`` ends the response after it."""
    client_closes: bool = False
    """Whether the client sends ``Connection: close``."""
    server_closes: bool = False
    half_closes: bool = False
    """Whether the client closes its side after the request. After an early response, it stops its upload for that."""
    gives_up: bool = False
    """Whether the client disconnects in the middle of the response."""


@dataclass(frozen=True)
class Event:
    """What happens to a proxy after the server has seen the first request."""

    kind: Literal["update", "renew", "reload", "drain"]
    at_caller: bool
    after_s: float


@dataclass(frozen=True)
class Case:
    route: Route
    client: Protocol
    server: Protocol
    calls: tuple[Call, ...]
    parses_http: bool = True
    """Whether the service's protocol is declared. Otherwise the proxies relay TCP."""
    pipelines: bool = False
    """Whether the client sends all requests at once. In HTTP/2, they are concurrent streams."""
    small_buffers: bool = False
    """Whether the client's and the server's sockets buffer little, as on a slow link."""
    window: int = 65_535
    """The flow-control window of both HTTP/2 peers."""
    client_reads: Pace = field(default_factory=Pace)
    client_writes: Pace = field(default_factory=Pace)
    server_reads: Pace = field(default_factory=Pace)
    server_writes: Pace = field(default_factory=Pace)
    event: Event | None = None

    @property
    def calls_envoy(self) -> bool:
        """Whether Envoy parses the client's HTTP."""
        return self.route in ("envoy-caller", "envoys") and self.parses_http


@dataclass
class Received:
    """A message as its receiver has seen it."""

    statuses: list[int] = field(default_factory=list)
    body: bytearray = field(default_factory=bytearray)
    trailers: Fields = field(default_factory=list)
    end: Literal["complete", "error", "abandoned"] = "error"

    def summary(self, *, may_lose_data: bool) -> str:
        """Return what must be equal. If data may be lost, any start of the body will do."""
        is_prefix = may_lose_data and self.end != "complete" and _noise().startswith(self.body)
        content = "a part" if is_prefix else f"{len(self.body)} bytes (CRC {zlib.crc32(self.body):x}) {self.trailers}"
        return f"{self.statuses} {content} {self.end}"

    def is_start_of(self, body: Body) -> bool:
        """Whether this has only bytes of a body, and counts as complete only if it has all of them."""
        is_whole = len(self.body) == body.size and not body.cut
        return _noise().startswith(self.body) and (is_whole or self.end != "complete")


class Observations:
    """What the client and the server of a case have received, for each call."""

    def __init__(self, case: Case) -> None:
        self.responses = [Received() for _ in case.calls]
        self.requests = [Received() for _ in case.calls]
        self.server_was_called = asyncio.Event()
        self.closed_cleanly: bool | None = None
        """How the connection ended, if it had to end after the last response."""

    def request_began(self, index: int) -> Received:
        self.server_was_called.set()
        self.requests[index] = Received()
        return self.requests[index]


def generate(seed: int, routes: tuple[Route, ...] = ROUTES) -> Case:
    """Return the case of a seed."""
    rng = random.Random(seed)
    case = _protocols(rng, rng.choice(routes))
    if rng.random() < 0.35:
        kind = rng.choice(("update", "renew", "reload", "drain", "drain"))
        case = replace(case, event=Event(kind, rng.random() < 0.5, rng.choice((0.0, 0.5, 3.0))))
    stops_proxy = case.event is not None and case.event.kind in ("reload", "drain")
    has_one_call = stops_proxy or case.client in ("stream", "http/1.0")
    earlier = [_ordinary_call(rng, case) for _ in range(0 if has_one_call else rng.choice((0, 0, 1, 2)))]
    last = _last_call(rng, case)
    if case.route in ENVOY_ROUTES and case.parses_http:
        last = _within_envoys_limits(last)
    ends_abruptly = last.gives_up or last.request.cut or last.response.cut == "reset" or last.responds == "instead"
    if earlier and not (ends_abruptly or last.upgrades) and rng.random() < 0.5:
        case = replace(case, pipelines=True)
    elif earlier:
        last = replace(last, idle_s=rng.choice((0, 0, 0, 3, 3, 95)))
    case = replace(case, small_buffers=rng.random() < 0.6, window=rng.choice((65_535, 1 << 24)))
    case = _with_paces(rng, replace(case, calls=(*earlier, last)))
    if last.idle_s > 3 and case.client_reads.bytes_per_s:  # a gateway's idle timeout starts when it has sent all
        case = replace(case, calls=(*earlier, replace(last, idle_s=3)))
    return case


def _protocols(rng: random.Random, route: Route) -> Case:
    parses_http = route == "tcp-caller" or rng.random() < 0.75
    choices: tuple[Protocol, ...] = ("http/1.0", "http/1.1", "http/1.1", "http/1.1", "h2", "h2")
    client = rng.choice(choices) if parses_http or rng.random() < 0.4 else "stream"
    server = "http/1.1" if client == "http/1.0" else client
    if parses_http and route.startswith("ingress") and client != "http/1.0" and rng.random() < 0.4:
        server = "http/1.1" if client == "h2" else "h2"
    return Case(route, client, server, (), parses_http)


def _size(rng: random.Random) -> int:
    return HUGE if rng.random() < 0.015 else rng.choice(SIZES)


def _ordinary_call(rng: random.Random, case: Case) -> Call:
    framings: tuple[Framing, ...] = ("length",) if case.client == "http/1.0" else ("length", "chunks", "trailers")
    request = Body(_size(rng), rng.choice(framings)) if rng.random() < 0.5 else Body()
    expects_continue = request.size > 0 and case.client != "http/1.0" and rng.random() < 0.2
    response = Body(_size(rng), rng.choice(framings))
    responds = rng.choice(("after", "after", "during")) if response.size else "after"
    return Call(request, response, 0, expects_continue, responds=responds)


def _last_call(rng: random.Random, case: Case) -> Call:
    """Return a call that may end the connection, in any way."""
    call = _ordinary_call(rng, case)
    is_http1 = "h2" not in (case.client, case.server)
    if case.client == "stream" or (is_http1 and case.client == "http/1.1" and rng.random() < 0.15):
        bodies = Body(_size(rng) or 1, "eof"), Body(_size(rng), "eof")
        call = Call(*bodies, upgrades=case.client != "stream", responds=call.responds, half_closes=rng.random() < 0.6)
    elif case.client != "h2":
        call = replace(call, client_closes=rng.random() < 0.5, half_closes=is_http1 and rng.random() < 0.25)
    if case.server == "http/1.1" and not call.upgrades and rng.random() < 0.3:
        response = replace(call.response, framing="eof") if rng.random() < 0.5 else call.response
        call = replace(call, response=response, server_closes=True)
    return _with_ending(rng, case, call)


def _with_ending(rng: random.Random, case: Case, call: Call) -> Call:
    # Envoy forwards a reset as an ordinary close.
    cut: Literal["close", "reset"] = "close" if case.route in ENVOY_ROUTES else rng.choice(("close", "reset"))
    has_upload = call.request.size > 1 and call.request.framing != "eof"
    chance = rng.random()
    if chance < 0.15 and call.response.size > 1:
        return replace(call, response=replace(call.response, cut=cut), responds="after")
    if 0.15 <= chance < 0.22 and call.response.size > 1:
        return replace(call, gives_up=True, responds="after")
    if 0.22 <= chance < 0.32 and has_upload:
        return replace(call, request=replace(call.request, cut=cut), responds="after")
    if 0.32 <= chance < 0.6 and has_upload:
        return replace(call, responds="instead", server_closes=True)
    return call


def _within_envoys_limits(call: Call) -> Call:
    """Avoid `Difference.HALF_CLOSE` and `Difference.INTERIM_RESPONSES`."""
    return replace(
        call,
        half_closes=False,
        responds="after" if call.upgrades else call.responds,
        expects_continue=call.expects_continue and call.responds != "instead",
    )


def _with_paces(rng: random.Random, case: Case) -> Case:
    up = sum(call.request.size for call in case.calls)
    down = sum(call.response.size for call in case.calls)
    totals = {"client_reads": down, "client_writes": up, "server_reads": up, "server_writes": down}
    slow = rng.sample(list(totals), rng.choice((0, 1, 1, 2)))
    if rng.random() < 0.4:
        slow = ["client_reads", *slow[:1]]
    for name in slow:
        # Once a client has half-closed, a response may pause for 10 s at most.
        is_limited = case.calls[-1].half_closes and name != "client_reads"
        long_pause_s = 4 if is_limited or name != slow[0] else 25
        case = replace(case, **{name: _pace(rng, totals[name], long_pause_s)})  # type: ignore[arg-type]
    return case


def _pace(rng: random.Random, total: int, long_pause_s: float) -> Pace:
    size = max(total, 20_000)
    is_long = size >= 1_000_000 and long_pause_s > 10
    duration_s = rng.choice((0.01, 0.5, 6, 6, 90 if is_long else 12))
    pause_s = rng.choice((0, 0, 3, long_pause_s))
    return Pace(size / duration_s, size // STEPS, rng.randint(1, max(total, 1)), pause_s)
