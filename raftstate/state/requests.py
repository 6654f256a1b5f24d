"""When remembered requests are forgotten, and the parsing of proposal times.

All servers must forget the same ones, so this depends only on the state and the log.
"""

import datetime
from itertools import islice, takewhile
from operator import attrgetter

from msgspec.structs import replace

from raftstate.state.commands import ExpireRequests, ForgetRequests
from raftstate.state.levels import rules_of
from raftstate.state.refusal import INVALID, RESULT_DROPPED, Refusal, Refused
from raftstate.state.request_ids import GENERATED
from raftstate.state.request_table import Requests
from raftstate.state.step import Step
from raftstate.state.store import Store

REQUESTS_MAX = 131_072
REQUESTS_MIN = 4_096
"""This many recent request IDs are kept regardless of age."""
REQUEST_WEIGHT_MAX = 64 * 1024 * 1024
"""The maximum total size of the remembered outcomes, in bytes."""
REQUEST_AGE_S = 600
"""For how long a request ID is kept at least; see `node.server.duties.request_expiry`."""
_EXPIRY_BATCH = 4_096
_SWEEP_INTERVAL = 1_024
_DROPPED = (
    "this request was already processed at index %d, and was not applied again. Its result was too large to keep: "
    "read the current state to learn the outcome"
)
_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
_MICROSECOND = datetime.timedelta(microseconds=1)


def evict_requests(store: Store, index: int) -> None:
    """Keep the table within its bounds, after the command at ``index``."""
    requests = store.requests
    is_over = len(requests.rows) > REQUESTS_MAX or requests.weight > REQUEST_WEIGHT_MAX
    if not is_over and index % _SWEEP_INTERVAL:
        return
    if not rules_of(store).expires_requests_by_command:
        _evict_by_log_time(store, index)
        return
    if len(requests.rows) > REQUESTS_MAX:
        _evict_ids(requests)
    if requests.weight > REQUEST_WEIGHT_MAX:
        _drop_large_results(requests)


def _evict_ids(requests: Requests) -> None:
    """Forget the oldest IDs of the kind that has more than half of the table: the generated ones, or the clients'."""
    is_generated = requests.generated > REQUESTS_MAX // 2
    oldest = (id for id in requests.rows if id.startswith(GENERATED) == is_generated)
    for id in list(islice(oldest, REQUESTS_MAX // 32)):
        requests.remove(id)


def _drop_large_results(requests: Requests) -> None:
    """Drop the oldest large results but keep their IDs, so that a retry still has no effect."""
    for request in sorted(requests.large.values(), key=attrgetter("index")):
        if requests.weight <= REQUEST_WEIGHT_MAX * 7 // 8:
            return
        refusal = Refusal(RESULT_DROPPED, _DROPPED % request.index)
        requests.put(request.request_id, replace(request, value=None, refusal=refusal))


def _evict_by_log_time(store: Store, index: int) -> None:
    """Forget the oldest IDs for any excess, and measure their age in log time."""
    requests = store.requests
    count = len(requests.rows)
    surplus = 0
    if count > REQUESTS_MAX:
        surplus = REQUESTS_MAX // 32
    elif requests.weight > REQUEST_WEIGHT_MAX:
        surplus = requests.rows_over_size(REQUEST_WEIGHT_MAX)
    elif index % _SWEEP_INTERVAL == 0 and count > REQUESTS_MIN:
        cutoff_us = store.clock_us - REQUEST_AGE_S * 1_000_000
        for request in islice(requests.rows.values(), count - REQUESTS_MIN):
            if request.at_us >= cutoff_us:
                break
            surplus += 1
    _forget_oldest(requests, surplus)


def _forget_oldest(requests: Requests, count: int) -> None:
    for request_id in list(islice(requests.rows, count)):
        requests.remove(request_id)


def count_expired(store: Store, through_index: int) -> int:
    """Return how many requests an `ExpireRequests` would forget."""
    rows = store.requests.rows
    oldest = islice(rows.values(), max(0, min(len(rows) - REQUESTS_MIN, _EXPIRY_BATCH)))
    return sum(1 for _ in takewhile(lambda request: request.index <= through_index, oldest))


def expire(step: Step, command: ExpireRequests) -> int:
    """Forget a batch of the oldest requests; return how many."""
    count = count_expired(step.store, command.through_index)
    _forget_oldest(step.store.requests, count)
    return count


def forget(step: Step, command: ForgetRequests) -> int:
    """Forget the outcome of old requests; return how many."""
    before = parse_time_us(command.before)
    if before is None:
        raise Refused(INVALID, f"'before' is not an RFC 3339 time with an offset: {command.before[:80]!r}")
    old = [request.request_id for request in step.store.requests.rows.values() if request.at_us < before]
    for request_id in old:
        step.store.requests.remove(request_id)
    return len(old)


def parse_time_us(text: str) -> int | None:
    """Parse an RFC 3339 time with an offset into microseconds since the epoch; None if it is invalid."""
    try:
        moment = datetime.datetime.fromisoformat(text)
        return None if moment.tzinfo is None else (moment - _EPOCH) // _MICROSECOND
    except ValueError, OverflowError:
        return None
