"""Keeps a server's `CallMemory`: feeds it the agents' reports, saves it, and merges the other servers' records.

The record is outside Raft, because it changes with every report, and no decision of the cluster depends on it.
"""

import asyncio
import logging
import time
import uuid
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from itertools import batched
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from node.backend.fairness.scheduler import pause
from node.backend.protocol.call_rpcs import Cursor, GetRememberedCalls, RememberedCalls, ReportedCalls
from node.backend.protocol.reports import AgentTraffic
from node.host.files import Unwritable, write_private
from node.host.paths import exists
from node.host.stored_files import Unreadable, read_or_set_aside
from node.observability.traffic.call_memory import CallMemory, ended_since, outline_of_report, pairs_in, without_paths
from node.observability.traffic.caller_side import reports_calls
from proxy.net.jobs import rounds

log = logging.getLogger("lictor.server")

FILE = "observed-calls.json"
UNSAVED_SUFFIX = ".unsaved"
"""That of an empty file, which says that the last save has failed. It usually fits on a full disk."""
NEWS_DELAY_S = 2.0
"""How soon a new pair or request is saved."""
SAVED_ROWS_PER_S = 1000
"""A large record is saved less often."""
MERGED_PAIRS_MAX = 16
"""In one step of the event loop. Each may have 1,024 requests."""
EXCHANGE_INTERVAL_S = 15.0
REFRESH_INTERVAL_S = 600.0
"""How often the times of known calls are taken from the reports. Until then, readers use the reports themselves."""
SAVE_INTERVAL_S_MAX = 3 * REFRESH_INTERVAL_S
"""A running server saves even the largest record within this time."""

Server = tuple[str, str]
"""A name and an address."""
FetchPage = Callable[[Server, GetRememberedCalls], Awaitable[RememberedCalls | None]]


class _Report(NamedTuple):
    at: float
    """Unix time."""
    report: AgentTraffic
    outline: int


class CallRecord:
    """One server's record of calls. Without a ``path``, it is not saved."""

    def __init__(
        self, path: Path | None, servers: Callable[[], Iterable[Server]], fetch: FetchPage, last_run: float = 0.0
    ) -> None:
        """``servers`` returns the other servers. ``fetch`` returns None if one does not respond.

        ``last_run``: a Unix time at which this server's previous process was running, in any release.
        """
        self._last_run = last_run
        self._path = path
        self._servers = servers
        self._fetch = fetch
        self.memory = CallMemory(uuid.uuid4().hex, time.time())
        self.cursors: dict[str, Cursor | None] = {}
        """By server."""
        self._reports: dict[str, _Report] = {}
        self._unadded: set[str] = set()
        """The nodes whose last report has later times and higher counts than the memory."""
        self._is_loaded = path is None
        self._loading = asyncio.Lock()
        self._news = asyncio.Event()

    def on_report(self, node: str, report: AgentTraffic) -> None:
        """Take an agent's report. Most have nothing new, and are added only when they are about to be replaced."""
        latest = _Report(time.time(), report, outline_of_report(report))
        previous = self._reports.get(node)
        self._reports[node] = latest
        if previous is not None and previous.outline == latest.outline:
            self._unadded.add(node)
            self._add(previous._replace(report=ended_since(previous.report, report)))
            return
        self.memory.add_node(node, report.since)
        if previous is not None and node in self._unadded:
            self._unadded.remove(node)
            self._add(previous)
        self._add(latest)
        if self.memory.has_news:
            self._news.set()

    def _add(self, item: _Report) -> None:
        self.memory.add(pairs_in(item.report, item.at), time.time())

    async def add_reports(self) -> None:
        """Bring the memory up to date with the agents' last reports."""
        await self.load()
        for node in list(self._unadded):
            self._unadded.discard(node)
            if node in self._reports:
                self._add(self._reports[node])
            await pause()

    async def page(self, rpc: GetRememberedCalls) -> RememberedCalls:
        """Return what another server lacks."""
        await self.load()
        return self.memory.changes(rpc.after)

    def part(
        self,
        current: Iterable[tuple[str, AgentTraffic]],
        destinations: frozenset[str] | None,
        after: Cursor | None,
        *,
        with_paths: bool,
        sources: frozenset[str] | None = None,
    ) -> ReportedCalls:
        """Return what this server knows about some services. ``current``: the recent reports, by node."""
        remembered = self.memory.pairs(destinations, after)
        if sources is not None:
            remembered = [pair for pair in remembered if pair.source in sources]
        pairs = remembered if with_paths else list(map(without_paths, remembered))
        reports = dict(current)
        for node in self._reports if with_paths else self._unadded:
            item = self._reports[node]
            valid_until = time.time() if node in reports else 0.0
            pairs += pairs_in(
                item.report, item.at, destinations, with_paths=with_paths, valid_until=valid_until, sources=sources
            )
        part = ReportedCalls(pairs, [], [], [], self.memory.coverage)
        for node, report in reports.items():
            part.reporting.append(node)
            part.open.extend((pair.source, pair.destination) for pair in report.pairs if pair.active)
            part.uncounted.extend(
                proxy.service for proxy in report.sidecars if not (proxy.kind or reports_calls(proxy))
            )
        if destinations is not None:
            wanted = {(pair.source, pair.destination) for pair in self.memory.pairs(destinations)}
            part.open[:] = wanted.intersection(part.open)
        return part

    async def exchange(self) -> None:
        """Add what the other servers have learned since the last exchange."""
        servers = list(self._servers())
        self.cursors = {name: self.cursors.get(name) for name, _ in servers}
        await asyncio.gather(*map(self._catch_up_with, servers))
        if self.memory.has_news:
            self._news.set()

    async def _catch_up_with(self, server: Server) -> None:
        while (page := await self._fetch(server, GetRememberedCalls(self.cursors.get(server[0])))) is not None:
            await self._merge(page)
            self.cursors[server[0]] = page.cursor
            if page.coverage is not None:
                return

    async def _merge(self, other: RememberedCalls) -> None:
        for pairs in batched(other.pairs, MERGED_PAIRS_MAX, strict=False):
            self.memory.add(pairs, time.time(), is_own=False)
            await pause()
        self.memory.merge(replace(other, pairs=()), time.time())

    async def keep_exchanging(self) -> None:
        """Merge the other servers' records, and add the reports from time to time. Runs forever."""
        refresh_at = time.monotonic() + REFRESH_INTERVAL_S
        for _ in rounds():
            await self.exchange()
            if time.monotonic() >= refresh_at:
                refresh_at = time.monotonic() + REFRESH_INTERVAL_S
                await self.add_reports()
                self._forget_old()
                self._news.set()
            await asyncio.sleep(EXCHANGE_INTERVAL_S)

    def _forget_old(self) -> None:
        now = time.time()
        self.memory.forget_old(now)
        for node in self._reports.keys() - self._unadded:
            if self._reports[node].at < now - REFRESH_INTERVAL_S:
                del self._reports[node]

    async def keep_saving(self) -> None:
        """Save the record soon after it has changed. Runs forever."""
        await self.load()
        for _ in rounds():
            await self._save(SAVE_INTERVAL_S_MAX)
            await asyncio.sleep(self.memory.rows / SAVED_ROWS_PER_S)
            await self._news.wait()
            await asyncio.sleep(NEWS_DELAY_S)

    async def close(self) -> None:
        """Save all that is known."""
        if self._is_loaded:
            await self.add_reports()
            await self._save(0.0)

    async def load(self) -> None:
        """Read the file, once. Without it, predictions report that calls are lost."""
        async with self._loading:
            if self._is_loaded or self._path is None:
                return
            try:
                saved = await asyncio.to_thread(_read, self._path, self._last_run)
            except (Unreadable, OSError) as error:
                log.warning("server: the observed calls are lost: %s", error)
                saved = None
            if saved is not None:
                await self._merge(saved)
            self._is_loaded = True

    async def _save(self, valid_s: float) -> None:
        self._news.clear()
        self.memory.has_news = False
        if self._path is None:
            return
        record = replace(self.memory.everything(), valid_until=time.time() + valid_s)
        await asyncio.to_thread(_write, self._path, record)


def _read(path: Path, last_run: float) -> RememberedCalls | None:
    """Return the saved record. After a rollback or a failed save, its calls count, but it covers no period."""
    saved = read_or_set_aside(path, RememberedCalls, "Predictions will report that calls are lost")
    if saved is not None and (last_run > saved.valid_until or exists(path.with_suffix(UNSAVED_SUFFIX))):
        log.warning("server: %s lacks the last calls, because the server has run without saving them", path)
        return replace(saved, coverage=None)
    return saved


def _write(path: Path, record: RememberedCalls) -> None:
    # The encoder holds the GIL, so it gets one pair at a time.
    pairs = [msgspec.Raw(msgspec.json.encode(pair)) for pair in record.pairs]
    data = msgspec.json.encode(msgspec.structs.asdict(record) | {"pairs": pairs})
    marker = path.with_suffix(UNSAVED_SUFFIX)
    with suppress(OSError):
        try:
            write_private(path, data)
        except Unwritable as error:
            log.debug("server: cannot save the observed calls: %s", error)
            marker.touch(0o600)
        else:
            marker.unlink(missing_ok=True)
