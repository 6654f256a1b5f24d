"""Limits how many denied requests are recorded for one source, and takes a node's to a server."""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable

from msgspec.structs import replace

from node.backend.interface import Reads
from node.backend.protocol.audit_log_rpcs import Refusal, ReportRefusals, bounded
from node.backend.protocol.callers import SECRET_CHARS_MAX, UNKNOWN, Caller
from node.backend.protocol.declarations import OperatorRpc, call_operator
from node.errors import BadRequest, NodeError, Refused
from node.tasks import wait_for_event
from proxy.net.jobs import rounds
from raftstate.model.reason_codes import TOKEN_NOT_FOUND

log = logging.getLogger("lictor.audit_log")

WINDOW_S = 60.0
PER_CLIENT_MAX = 30
SOURCES_MAX = 100
TOKENS_MAX = 10
_INVALID_TOKEN = "\0"  # noqa: S105 - stands for all tokens that do not exist
QUEUE_MAX = 5000
BATCH_MAX = 100
RETRY_S = 1.0


class SourceLimit:
    """Admits a number of records for each source, token and minute, and counts the rest.

    Sources beyond `SOURCES_MAX` count as one, and so do a source's tokens beyond `TOKENS_MAX`. The origin of such a
    mixed count is `UNKNOWN`, because no token would mean the anonymous one. Tokens that do not exist count as one.
    """

    def __init__(self, records_max: int, clock: Callable[[], float] = time.monotonic) -> None:
        self._records_max = records_max
        self._clock = clock
        self._counts: dict[Caller, dict[Caller, int]] = {}
        """By source, and then by caller."""
        self._ends_at = 0.0

    @property
    def is_idle(self) -> bool:
        return not self._counts

    def admit(self, caller: Caller, reason_code: str = "") -> bool:
        """Count a record, and return whether to write it."""
        if not self._counts:
            self._ends_at = self._clock() + WINDOW_S
        if reason_code == TOKEN_NOT_FOUND:
            caller = replace(caller, token=_INVALID_TOKEN)
        source = replace(caller, origin=UNKNOWN, token="")
        if source not in self._counts and len(self._counts) >= SOURCES_MAX:
            source = Caller(UNKNOWN)
            caller = source
        counts = self._counts.setdefault(source, {})
        if caller not in counts and len(counts) >= TOKENS_MAX:
            caller = source
        count = counts.get(caller, 0) + 1
        counts[caller] = count
        return count <= self._records_max

    def expire(self) -> dict[Caller, int]:
        """If the minute is over, start another, and return how many records of each caller were not admitted."""
        if self._clock() < self._ends_at:
            return {}
        counts = [item for source in self._counts.values() for item in source.items()]
        self._counts = {}
        return {caller: count - self._records_max for caller, count in counts if count > self._records_max}


class RefusalReports:
    """Sends the requests that this node's HTTP API has denied to a server, without delaying the response."""

    def __init__(self, backend: Reads) -> None:
        self._backend = backend
        self._limit = SourceLimit(PER_CLIENT_MAX)
        self._queue: list[Refusal] = []
        self._lost = 0
        self._wake = asyncio.Event()

    def add(
        self, caller: Caller, action: str, reason: str, reason_code: str, objects: Callable[[], Iterable[str]]
    ) -> None:
        """Queue a refusal. Its action and reason must be free of secrets."""
        caller = replace(caller, token=caller.token[: SECRET_CHARS_MAX + 1])
        if self._limit.admit(caller, reason_code):
            self._put(Refusal(caller, time.time(), action, reason, 0, bounded(objects())))

    def _put(self, refusal: Refusal) -> None:
        if len(self._queue) < QUEUE_MAX:
            self._queue.append(refusal)
        else:
            self._lost += refusal.omitted or 1
        self._wake.set()

    async def run(self) -> None:
        """Send the queue, waiting out an outage of the servers. Runs forever."""
        for _ in rounds():
            await wait_for_event(self._wake, None if self._limit.is_idle else RETRY_S)
            self._wake.clear()
            for source, count in self._limit.expire().items():
                self._put(Refusal(source, time.time(), omitted=count))
            while batch := tuple(self._queue[:BATCH_MAX]):
                await deliver(self._backend, ReportRefusals(batch))
                del self._queue[: len(batch)]
                if lost := self._lost:
                    self._lost = 0
                    self._put(Refusal(Caller(UNKNOWN), time.time(), omitted=lost))


async def deliver(backend: Reads, report: OperatorRpc[None]) -> None:
    """Send a report, waiting out an outage of the servers."""
    while True:
        try:
            await call_operator(backend, report)
        except (Refused, BadRequest) as error:
            log.debug("audit log: the server does not accept %s: %s", report.spec.name, error)
        except NodeError:
            await asyncio.sleep(RETRY_S)
            continue
        return
