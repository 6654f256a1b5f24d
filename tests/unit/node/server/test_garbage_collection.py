"""A server never collects its oldest generation automatically, so a job does."""

import sys
from unittest.mock import Mock

import pytest

from node.server.duties import periodic

SMALL = periodic.LEADER_GC_BLOCKS_MAX
LARGE = SMALL + 1


@pytest.mark.parametrize(
    ("is_leader", "servers", "blocks", "collects"),
    [(False, 3, LARGE, True), (True, 1, LARGE, True), (True, 3, SMALL, True), (True, 3, LARGE, False)],
)
async def test_a_server_collects_unless_the_pause_could_cause_an_election(
    monkeypatch: pytest.MonkeyPatch, is_leader: bool, servers: int, blocks: int, collects: bool
) -> None:
    gc = Mock()
    monkeypatch.setattr(periodic, "gc", gc)
    monkeypatch.setattr(periodic, "GC_INTERVAL_S", 0)
    monkeypatch.setattr(periodic, "rounds", lambda: [None])
    monkeypatch.setattr(sys, "getallocatedblocks", lambda: blocks)
    await periodic.collect_garbage(Mock(is_leader=is_leader, members=lambda: range(servers)))
    assert gc.collect.called == collects
