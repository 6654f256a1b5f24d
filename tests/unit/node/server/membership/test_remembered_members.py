"""The members that a server saves outside its log."""

import asyncio
from unittest.mock import patch

import pytest

from node.server.membership.remembered_members import RememberedMembers
from raftstate.raft.membership import CommittedMembers, Member, Members


async def test_a_stop_repeats_a_save_that_it_has_cancelled(tmp_path):
    members = CommittedMembers("cluster", 7, Members.of([Member("s1", "s1:8300")]))
    remembered = RememberedMembers(tmp_path / "members.json")
    with patch("asyncio.to_thread", side_effect=asyncio.CancelledError), pytest.raises(asyncio.CancelledError):
        await remembered.save(members)
    await remembered.save(members)
    assert RememberedMembers(tmp_path / "members.json").value == members
