"""Expires request IDs by the servers' monotonic clocks. By the times in the log, one wrong clock would expire all."""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable

from node.backend.protocol.wire import ApplyReply
from node.errors import NodeError
from proxy.net.jobs import rounds
from raftstate.replica.replica import Replica
from raftstate.state.commands import Command, ExpireRequests
from raftstate.state.requests import REQUEST_AGE_S, REQUESTS_MIN, count_expired

log = logging.getLogger("lictor.leader")

INTERVAL_S = 60.0


async def expire_requests(replica: Replica, write: Callable[[Command], Awaitable[ApplyReply]]) -> None:
    """Note this server's index every minute; as the leader, expire the requests up to an old one. Runs forever."""
    indexes: deque[int] = deque(maxlen=int(REQUEST_AGE_S / INTERVAL_S))
    for _ in rounds():
        await replica.watches.until(lambda: len(replica.machine.store.requests.rows) > REQUESTS_MIN)
        indexes.append(replica.applied_index)
        await asyncio.sleep(INTERVAL_S)
        if len(indexes) != indexes.maxlen:
            continue
        try:
            while replica.is_leader and count_expired(replica.machine.store, indexes[0]):
                await write(ExpireRequests(indexes[0]))
        except NodeError as error:
            log.debug("leader: cannot expire request IDs yet: %s", error)
