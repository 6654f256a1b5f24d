"""The multiplier makes servers more patient, without changing what the lease relies on."""

import pytest

from raftstate.raft.messages import PreVote
from tests.unit.raftstate.raft.support_core import Lone


def run_for(server: Lone, seconds: int) -> None:
    for _ in range(20 * seconds):
        server.now += 0.05
        server.core.tick()


@pytest.mark.parametrize(("multiplier", "still_leads"), [(1, False), (5, True)])
def test_a_leader_waits_longer_for_its_quorum(multiplier: int, still_leads: bool) -> None:
    server = Lone()
    server.lead()
    server.core.timeout_multiplier = lambda: multiplier
    run_for(server, 3)
    assert server.core.is_leader is still_leads


@pytest.mark.parametrize(("multiplier", "campaigns"), [(1, True), (10, False)])
def test_a_follower_waits_longer_before_it_campaigns_again(multiplier: int, campaigns: bool) -> None:
    server = Lone()
    server.core.timeout_multiplier = lambda: multiplier
    run_for(server, 1)
    assert server.sent(PreVote)
    run_for(server, 3)
    assert bool(server.sent(PreVote)) is campaigns
