"""When a damaged server must wait for another one's repair."""

import time
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from node.backend.protocol.consensus_rpcs import BeginRepair, RepairRecord
from node.server.membership.repair_admission import KEY, TURN_S, RepairAdmission
from raftstate.raft.membership import Member
from raftstate.state.commands import KVSet
from tests.support.state.log import Log


@pytest.mark.parametrize(
    ("votes_again", "age_s", "awaited"), [(False, 0, "a"), (True, 0, ""), (False, 2 * TURN_S, "")]
)
async def test_only_a_recent_and_unfinished_repair_delays_the_next(votes_again, age_s, awaited):
    log = Log()
    log.do(KVSet(KEY, msgspec.json.encode([RepairRecord("a", "damage", time.time() - age_s)])))
    replica = AsyncMock(machine=log.machine, members=lambda: (Member("a", voter=votes_again), Member("b")))
    admission = RepairAdmission(replica, AsyncMock(return_value=Mock()), AsyncMock(), AsyncMock())
    assert await admission.begin(BeginRepair("b", "damage")) == awaited
    assert replica.membership.remove.called == (not awaited)
