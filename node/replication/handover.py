"""A promoted secondary's part in a handover. A primary that is merely slow is waited for, so no write is lost."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from node.errors import NodeError, NoLeader, NoPath, Refused, Stopped, TimedOut, Unreachable
from node.protocol.replication_rpcs import ReplicationStatus
from node.replication.local import LocalDatacenter
from raftstate.model.replication import Primary

RESPONSE_TIMEOUT_S = 60.0
"""How long a primary whose link is up may take to respond."""
LINK_DOWN_S = 4.0
"""How long a link that is down is given to return. Congestion can break it briefly."""
FAILING_S = 10.0
"""The last changes are given up once replication has kept failing for this long."""
POLL_S = 0.25


async def ask_primary(name: str, send: Callable[[float], Awaitable[Primary]]) -> Primary | None:
    """Return the response to an announcement; None if the link stays down, or the datacenter cannot process it.

    ``send`` takes a timeout. Raises Refused if the link stays up, but there is no response.
    """
    loop = asyncio.get_running_loop()
    deadline, down_until = loop.time() + RESPONSE_TIMEOUT_S, None
    while (remaining_s := deadline - loop.time()) > 0:
        try:
            return await send(remaining_s)
        except (Unreachable, Stopped, TimedOut):
            pass  # another of its servers may respond
        except NoPath as error:
            down_until = down_until or loop.time() + LINK_DOWN_S
            if error.reason == NoPath.UNKNOWN or loop.time() >= down_until:
                return None
        except NodeError:
            return None
        await asyncio.sleep(POLL_S)
    raise Refused(
        f"the primary datacenter {name} is reachable, but has not responded for {RESPONSE_TIMEOUT_S:g} s. Try again. "
        "To promote this datacenter without the latest changes, stop the primary's servers first",
        http_status=409,
    )


async def completes(local: LocalDatacenter, previous: Primary, status: Callable[[], ReplicationStatus]) -> bool:
    """Wait until the replicator has read the last changes of ``previous``, and has made this datacenter the primary.

    Return False if it keeps failing, or another datacenter is promoted. Raises NoLeader if this server stops leading.
    """
    loop = asyncio.get_running_loop()
    last_error, give_up_at = status()["LastError"], None
    while not await local.wait_until(lambda state: state.primary != previous, POLL_S):
        if not local.backend.replica.is_leader:
            raise NoLeader
        if (error := status()["LastError"]) != last_error:
            last_error, give_up_at = error, give_up_at or loop.time() + FAILING_S
            if loop.time() >= give_up_at:
                return False
    return not local.state.is_secondary
