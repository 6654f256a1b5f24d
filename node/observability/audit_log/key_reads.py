"""Reports to a server who has received the private key of a leaf certificate, which only this agent sees."""

import asyncio
import time

from msgspec.structs import replace

from node.backend.interface import Reads
from node.backend.protocol.audit_log_rpcs import KeyRead, ReportKeyReads
from node.backend.protocol.callers import SECRET_CHARS_MAX, Caller
from node.observability.audit_log.refusals import BATCH_MAX, QUEUE_MAX, WINDOW_S, deliver
from proxy.net.jobs import rounds


class KeyReadReports:
    """Sends the reports without delaying a response. A client that polls is reported once a minute."""

    def __init__(self, backend: Reads) -> None:
        self._backend = backend
        self._queue: list[KeyRead] = []
        self._lost = 0
        self._recent: set[tuple[Caller, str, str, str]] = set()
        self._forget_at = 0.0
        self._wake = asyncio.Event()

    def add(self, caller: Caller, action: str, service: str, serial_number: str = "") -> None:
        """Queue a read. A stream, which also receives each renewed key, has no ``serial_number``."""
        if time.monotonic() >= self._forget_at or len(self._recent) >= QUEUE_MAX:
            self._recent.clear()
            self._forget_at = time.monotonic() + WINDOW_S
        caller = replace(caller, token=caller.token[: SECRET_CHARS_MAX + 1])
        if (read := (caller, action, service, serial_number)) in self._recent:
            return
        self._recent.add(read)
        if len(self._queue) < QUEUE_MAX:
            self._queue.append(KeyRead(caller, time.time(), action, service, serial_number))
        else:
            self._lost += 1
        self._wake.set()

    async def run(self) -> None:
        """Send the queue. Runs forever."""
        for _ in rounds():
            while batch := tuple(self._queue[:BATCH_MAX]):
                lost = self._lost
                await deliver(self._backend, ReportKeyReads(batch, lost))
                del self._queue[: len(batch)]
                self._lost -= lost
            self._wake.clear()
            await self._wake.wait()
