"""Parks blocking queries until there is a newer result. Identical requests share one wait.

A parked request has no task, only an entry in its group. When the group's query may have a newer result, the handler
runs once for the whole group. The response is sent to a few connections per event loop iteration, so that ten
thousand readers do not delay other requests.

A response depends only on the head, which includes the token, and the handler's ACL checks run again. The read
happens after every request in the group has arrived, so it is as fresh as each of them requires.
"""

import asyncio
import logging

from node.api.http.requests.body import Body, Parked
from node.api.http.requests.options import wait_of
from node.api.http.server.front.client import Client
from node.api.http.server.front.heads import Head, parse_query
from node.api.http.server.front.repeated_reads import StaleRead
from node.api.http.server.request_metrics import count, status_of
from node.backend.interface import WAIT_S_MAX
from node.errors import NodeError
from node.tasks import Tasks

log = logging.getLogger("lictor.http")

RESPONSES_PER_ITERATION = 50
"""Responses sent per event loop iteration. Each takes about 50 us, mostly in the kernel."""


class Group:
    """Parked requests with the same head, each with its own timeout."""

    __slots__ = ("expired", "head", "parked", "readers", "task")

    def __init__(self, head: Head, parked: Parked) -> None:
        self.head = head
        self.parked = parked
        self.readers: dict[Client, asyncio.TimerHandle] = {}
        self.expired: list[Client] = []
        """Readers that timed out while the group's response was being built."""
        self.task: asyncio.Task[None] | None = None


class ParkedQueries:
    """All parked requests of a listener."""

    def __init__(self, default_wait_s: float) -> None:
        self._default_wait_s = default_wait_s
        self._groups: dict[bytes, Group] = {}
        self._by_reader: dict[Client, Group] = {}
        self._tasks = Tasks("parked queries")
        self._is_released = False

    def __len__(self) -> int:
        return len(self._by_reader)

    def park(self, reader: Client, head: Head, parked: Parked) -> None:
        """Park a request for ``parked.wait_s`` at most; then ``reader.send_response`` or ``reader.rerun_handler`` is
        called."""
        self._park(reader, head, parked, parked.wait_s)

    def park_if_unchanged(self, reader: Client, head: Head, stale_read: StaleRead) -> bool:
        """Park a request without running its handler, if there is no newer result. Otherwise return False."""
        parked = head.parked
        try:
            result = stale_read(parked.name, parked.params)
        except NodeError:
            return False  # the handler will get the same error and send the response
        if result is None or result.index != parked.min_index:
            return False
        self._park(reader, head, parked, wait_of(parse_query(head.target.partition("?")[2]), self._default_wait_s))
        return True

    def _park(self, reader: Client, head: Head, parked: Parked, wait_s: float) -> None:
        group = self._groups.get(head.raw)
        if group is None:
            group = Group(head, parked)
            self._groups[head.raw] = group
            group.task = self._tasks.spawn(self._run(group))
        group.readers[reader] = asyncio.get_running_loop().call_later(wait_s, self._expire, reader)
        self._by_reader[reader] = group

    def remove(self, reader: Client) -> None:
        """Forget the parked request of a connection, if it has one."""
        group = self._by_reader.pop(reader, None)
        if group is None:
            return
        group.readers.pop(reader).cancel()
        if not group.readers and self._groups.get(group.head.raw) is group:
            del self._groups[group.head.raw]
            if group.task is not None:
                group.task.cancel()

    def _expire(self, reader: Client) -> None:
        group = self._by_reader[reader]
        if self._groups.get(group.head.raw) is group:
            self.remove(reader)
            reader.rerun_handler(group.head)
        else:
            group.expired.append(reader)  # the group's response is being built

    async def _run(self, group: Group) -> None:
        """Wait for a newer result, then respond to the whole group."""
        head = group.head
        parked = group.parked
        while group.readers:
            may_block = not self._is_released
            try:
                if may_block:
                    change = parked.source.wait_for_change(parked.name, parked.params, parked.min_index, WAIT_S_MAX)
                    is_replaced = await (change if parked.work is None else parked.work.run(change))
                    may_block = not is_replaced
            except NodeError as error:
                log.debug("http: waiting for %s: %s", parked.name, error)
                may_block = False
            self._groups.pop(head.raw, None)  # close the group: requests that arrive from now on need a newer read
            if not group.readers:
                return
            try:
                response, close_after = await next(iter(group.readers)).build_response(
                    head, Body(b"", may_block=may_block, woken_from=parked)
                )
            except Parked as again:
                parked = again.with_traceback(None)
                if self._resume(group):
                    continue
                return
            await self._send_to_all(group, response, close_after=close_after)
            return

    def _resume(self, group: Group) -> bool:
        """Resume waiting after the query found nothing newer. Return False if the group has no readers left."""
        expired = group.expired
        group.expired = []
        for reader in expired:
            if reader in group.readers:
                self.remove(reader)
                reader.rerun_handler(group.head)
        other = self._groups.get(group.head.raw)
        if other is None:
            if group.readers:
                self._groups[group.head.raw] = group
            return bool(group.readers)
        for reader, timer in group.readers.items():
            other.readers[reader] = timer
            self._by_reader[reader] = other
        group.readers.clear()
        return False

    async def _send_to_all(self, group: Group, response: bytes, *, close_after: bool) -> None:
        sent = 0
        status = status_of(response)
        while group.readers:
            reader, timer = group.readers.popitem()
            timer.cancel()
            del self._by_reader[reader]
            reader.send_response(response, close_after=close_after)
            if sent:  # the handler has already counted and logged the first request
                count(group.head.method, group.head.match, status)
                reader.log_shared(group.head, response)
            sent += 1
            if sent % RESPONSES_PER_ITERATION == 0:
                await asyncio.sleep(0)

    def release(self) -> None:
        """Respond to all parked requests, and to later ones, as if their wait had timed out."""
        self._is_released = True
        for group in self._groups.values():
            if group.task is not None:
                group.task.cancel()
            group.task = self._tasks.spawn(self._run(group))

    async def close(self) -> None:
        """Stop waiting; the listener closes the connections."""
        await self._tasks.close()
