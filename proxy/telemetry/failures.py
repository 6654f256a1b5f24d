"""Counts failed calls by reason code, and tracks ongoing streaks of failures. Pure: the time is passed in.

Successful calls are not recorded, so they cost nothing. Instead, each method is given the total number of calls so
far, from which the failure rate is derived.
"""

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

import msgspec
from msgspec import UNSET

from proxy.message.head import NO_REQUEST, RequestHead
from proxy.message.local_reply import DENIED
from raftstate.model.proxy.observations import (
    APP_REGRESSION,
    INGRESS,
    REQUESTS_MAX,
    SOMETIMES_NORMAL,
    UNFINISHED,
    FailureStreak,
    representative_requests,
)
from raftstate.model.values.endpoints import endpoint_of

KINDS_MAX = 256
"""How many combinations of reason, status and destination one log tracks at a time."""
GAP_FACTOR = 3.0
"""A streak ends when no failure occurs for this many times the average gap between its failures, in time or in
calls."""
RECOVERED_S = 3.0
"""The minimum time since the last failure before successful calls can end a streak."""
IDLE_S_MIN, IDLE_S_MAX = 10.0, 60.0
"""Bounds on the time after which a streak ends without any successful call."""
PART_CHARS, MESSAGE_CHARS = 100, 300


UNUSUAL_SHARE_MIN = 0.2
UNUSUAL_COUNT_MIN = 5
"""How many failures an unusual streak needs if other calls still succeed."""
SUCCESSES_MIN = 3
STARTUP_S = 15.0
"""For this long, a streak without earlier successes counts those within it: the first calls often fail at startup."""
CHANCE_MAX = 0.01
"""A streak is unusual if, at its failure rate, the run of successes before it would be less likely than this."""


class _Kind(NamedTuple):
    """What the failures of a streak have in common."""

    reason: str
    status: int
    destination: str
    port: str
    entry: tuple[str, ...]
    succeeded_before: bool


class _Streak(msgspec.Struct):
    origin: str
    since: float
    calls_before: int
    """The total number of calls before the first failure."""
    successes_before: int
    """The length of the last run of calls without such a failure."""
    count: int = 0
    last: float = 0.0
    calls_at_last: int = 0
    message: str = ""
    refusal_kind: str = ""
    peer_cause: str = ""
    endpoint_regressed: bool = False
    """Whether the last failure was at an endpoint that has stopped working, however few of the calls it gets."""
    request: tuple[bytes, bytes, bytes] = (b"", b"", b"")
    """Method, host and target. The rest of the head is not kept, because it may hold credentials."""
    paths: dict[bytes, tuple[bytes, bytes]] = msgspec.field(default_factory=dict)
    """The last method and path under each first path segment, most recent last."""
    endpoints: dict[tuple[str, str], str] = msgspec.field(default_factory=dict)
    """A path for each of the first `REQUESTS_MAX` combinations of method and endpoint."""

    def add_path(self, method: bytes, target: bytes) -> None:
        path = target[:PART_CHARS].partition(b"?")[0]
        segment = path[1:].partition(b"/")[0]
        self.paths.pop(segment, None)
        self.paths[segment] = (method[:PART_CHARS], path)
        if len(self.paths) > REQUESTS_MAX:
            del self.paths[next(iter(self.paths))]
        if len(self.endpoints) < REQUESTS_MAX and (method, target) != (self.request[0], self.request[2]):
            text = path.decode("latin-1")
            self.endpoints[method[:PART_CHARS].decode("latin-1"), endpoint_of(text)] = text

    def requests(self) -> tuple[tuple[str, str], ...]:
        latest = ((method.decode("latin-1"), path.decode("latin-1")) for method, path in self.paths.values())
        return representative_requests((*((key[0], path) for key, path in self.endpoints.items()), *latest))

    def has_ended(self, calls: int, now: float) -> bool:
        quiet_s = now - self.last
        if quiet_s < RECOVERED_S:
            return False
        calls_per_failure = (self.calls_at_last - self.calls_before) / self.count
        if calls - self.calls_at_last > GAP_FACTOR * (calls_per_failure - 1):
            return True
        gap_s = (self.last - self.since) / (self.count - 1) if self.count > 1 else IDLE_S_MAX
        return quiet_s > min(max(GAP_FACTOR * gap_s, IDLE_S_MIN), IDLE_S_MAX)

    def is_unusual(self, attempts: int) -> bool:
        share = self.count / attempts
        if share < UNUSUAL_SHARE_MIN or self.count < min(UNUSUAL_COUNT_MIN, attempts):
            return False
        return self.successes_before >= SUCCESSES_MIN and (1 - share) ** self.successes_before < CHANCE_MAX

    def successes_until(self, calls: int) -> int:
        """Return ``successes_before`` for the next streak. After a mere pause in the calls, it stays the same."""
        return max(calls - self.calls_at_last, 0) or self.successes_before

    def sample(self) -> str:
        method, host, target = self.request
        path = target.partition(b"?")[0]  # a query may hold secrets
        request = (b"%s %s%s" % (method[:PART_CHARS], host[:PART_CHARS], path[:PART_CHARS])).decode("latin-1")
        text = ": ".join(filter(None, (request.strip(), self.message[:MESSAGE_CHARS])))
        return "".join(item if item.isprintable() else "?" for item in text)


class FailureLog:
    """The failures of one listener's or one caller's requests, connections or handshakes."""

    def __init__(self) -> None:
        self.by_reason: Counter[str] = Counter()
        """All failures so far."""
        self._streaks: dict[_Kind, _Streak] = {}

    def add(
        self,
        reason: str,
        origin: str,
        message: str,
        calls: int,
        now: float,
        status: int = 0,
        destination: str = "",
        head: RequestHead = NO_REQUEST,
        entry: tuple[str, ...] = (),
        succeeded_before: bool = False,
        port: str = "",
        refusal_kind: str = "",
        endpoint_regressed: bool = False,
        peer_cause: str = "",
    ) -> None:
        """Count a failure. ``calls``: the running total, including this call. ``now``: seconds since the epoch."""
        self.by_reason[reason] += 1
        key = _Kind(reason, status, destination, port, entry, succeeded_before)
        streak = self._streaks.get(key)
        # A recent streak resumes even if it had ended, because otherwise failures a few seconds apart would never add
        # up.
        if streak is None or (now - streak.last > IDLE_S_MIN and streak.has_ended(calls - 1, now)):
            if streak is None and len(self._streaks) >= KINDS_MAX:
                del self._streaks[min(self._streaks, key=lambda item: self._streaks[item].last)]
            successes = calls - 1 if streak is None else streak.successes_until(calls - 1)
            streak = self._streaks[key] = _Streak(origin, now, calls - 1, successes)
        elif streak.successes_before < SUCCESSES_MIN and now - streak.since <= STARTUP_S:
            streak.successes_before = streak.successes_until(calls - 1)
        streak.count += 1
        streak.endpoint_regressed = endpoint_regressed
        streak.refusal_kind = refusal_kind
        streak.peer_cause = peer_cause
        streak.last, streak.calls_at_last = now, calls
        if head.target.startswith(b"/"):
            streak.add_path(head.method, head.target)
        streak.message, streak.request = message, (head.method, head.authority, head.target)

    def streaks(
        self, calls: int, now: float, direction: str, source: str, destination: str, listener: str = ""
    ) -> Iterator[FailureStreak]:
        """Yield the streaks that have not ended. ``destination`` is the default for failures without one."""
        for kind, streak in self._streaks.items():
            # A relayed request is counted when its response starts, so the latest may yet turn out to be unfinished.
            decided_calls = calls - 1 if kind.reason == UNFINISHED else calls
            if streak.has_ended(decided_calls, now):
                continue
            attempts = max(calls - streak.calls_before, streak.count)
            is_unusual = streak.endpoint_regressed or streak.is_unusual(attempts)
            if kind.reason in SOMETIMES_NORMAL and not is_unusual:
                continue
            is_regression = kind.succeeded_before or kind.entry or kind.reason == APP_REGRESSION
            is_noise = direction == INGRESS and 0 < kind.status < 500 and not is_regression
            yield FailureStreak(
                reason=kind.reason,
                origin=streak.origin,
                status=kind.status,
                direction=direction,
                listener=listener,
                source=source,
                destination=kind.destination or destination,
                count=streak.count,
                attempts=attempts,
                since=streak.since,
                last=streak.last,
                sample=streak.sample(),
                entry=kind.entry,
                succeeded_before=kind.succeeded_before,
                requests=() if is_noise else streak.requests(),
                port=kind.port or UNSET,
                is_unusual=is_unusual or UNSET,
                refusal_kind=streak.refusal_kind if streak.origin == DENIED else streak.refusal_kind or UNSET,
                peer_cause=streak.peer_cause or UNSET,
            )
