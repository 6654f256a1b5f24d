"""Whether a server that leaves is removed from Raft."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from node.agent.agent import LEAVE_RAFT_TIMEOUT_S, leave_raft
from node.backend.protocol.operator_rpcs import RemovePeer
from tests.support.timing.virtual_time import in_virtual_time

HEALTHY = {"Healthy": True, "SerfStatus": "alive", "LastContact": "20ms", "LastIndex": 5}
UNREGISTERED = HEALTHY | {"Healthy": False, "SerfStatus": "failed"}


async def leave(other, *, recovers_after_s):
    """Return whether one of two servers was removed, and how long that took."""
    clock = asyncio.get_running_loop().time
    started_at = clock()
    requests = []

    async def operator(name, body):
        requests.append(name)
        rows = {"a": HEALTHY, "b": other if clock() - started_at < recovers_after_s else HEALTHY}
        return {"Servers": [row | {"ID": id, "Name": id, "Voter": True, "Leader": False} for id, row in rows.items()]}

    reason = await leave_raft("a", Mock(operator=operator), AsyncMock())
    assert (RemovePeer.spec.name in requests) == (not reason)
    return not reason, clock() - started_at


@pytest.mark.parametrize(("registers_after_s", "expected"), [(0.3, True), (60, False)])
@in_virtual_time
async def test_it_waits_briefly_for_a_server_that_has_yet_to_register(registers_after_s, expected):
    was_removed, seconds = await leave(UNREGISTERED, recovers_after_s=registers_after_s)
    assert was_removed == expected
    assert seconds < LEAVE_RAFT_TIMEOUT_S / 2


@in_virtual_time
async def test_it_does_not_wait_for_a_server_that_is_down():
    for fields in ({"SerfStatus": "alive"}, {"LastContact": "9000ms"}, {"LastIndex": 0}):
        assert await leave(UNREGISTERED | fields, recovers_after_s=0.3) == (False, 0), fields
