"""The leader believes that a member has lost its data only if no other process may be that member."""

import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from node.errors import NoLeader, Refused
from node.server.membership.discovery import PAUSED_WAIT_S, Presence
from node.server.membership.lost_votes import SILENT_S, LostVotes
from raftstate.model.reason_codes import DUPLICATE_SERVER, MAYBE_A_COPY
from raftstate.raft.membership import Member
from tests.support.timing.virtual_time import in_virtual_time

MEMBER = Member("s2", "10.0.0.2:8300")
ELSEWHERE = "10.0.0.9:8300"


def leader(silent_s: float | None) -> SimpleNamespace:
    """Return a replica that last heard from the member this long ago. With None, the member keeps responding."""
    began_at = time.monotonic()

    def status() -> SimpleNamespace:
        last_contact_s = 0.0 if silent_s is None else silent_s + time.monotonic() - began_at
        return SimpleNamespace(term=1, last_contact_s={MEMBER.id: last_contact_s})

    return SimpleNamespace(is_leader=True, members=lambda: (MEMBER,), status=status)


async def refusal(
    replica: SimpleNamespace,
    found: Presence = Presence.ABSENT,
    *,
    server: str = MEMBER.id,
    address: str = MEMBER.address,
    was_member: bool = True,
) -> str | None:
    """Return the refusal's reason code, if there is one. ``found``: what is at the member's address."""

    async def presence(member: Member) -> Presence:
        assert member == MEMBER
        return found

    votes = LostVotes(replica, SimpleNamespace(presence=presence), Mock(), Mock())
    try:
        await votes.require_gone(server, address, was_member=was_member)
    except Refused as error:
        return error.reason
    return None


@in_virtual_time
async def test_a_member_that_responds_is_not_gone() -> None:
    assert await refusal(leader(None)) == DUPLICATE_SERVER
    assert await refusal(leader(None), server="no-member") is None
    assert await refusal(leader(0.0)) is None, "the leader waits to see whether it responds again"


@in_virtual_time
async def test_a_member_that_may_be_paused_is_gone_only_after_a_long_silence() -> None:
    assert await refusal(leader(SILENT_S), Presence.ABSENT) is None
    assert await refusal(leader(SILENT_S), Presence.RUNNING) is None, "the caller itself is at that address"
    assert await refusal(leader(PAUSED_WAIT_S - 1), Presence.PAUSED) == MAYBE_A_COPY
    assert await refusal(leader(SILENT_S), Presence.PAUSED, address=ELSEWHERE, was_member=False) == MAYBE_A_COPY
    assert await refusal(leader(PAUSED_WAIT_S), Presence.PAUSED) is None


@in_virtual_time
async def test_a_members_files_at_another_address_may_be_a_copy() -> None:
    assert await refusal(leader(PAUSED_WAIT_S - 1), address=ELSEWHERE) == MAYBE_A_COPY
    assert await refusal(leader(PAUSED_WAIT_S), address=ELSEWHERE) is None
    assert await refusal(leader(SILENT_S), address=ELSEWHERE, was_member=False) is None


@in_virtual_time
async def test_a_silence_counts_only_within_one_leadership() -> None:
    deposed = leader(0.0)
    deposed.is_leader = False
    elected_again = leader(0.0)
    elected_again.status = Mock(
        side_effect=[Mock(term=term, last_contact_s={MEMBER.id: SILENT_S}) for term in (1, 2)]
    )
    for replica in (deposed, elected_again):
        with pytest.raises(NoLeader):
            await refusal(replica)
