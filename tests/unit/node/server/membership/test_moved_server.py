"""A server at a new address starts only once nothing runs, or may run, at its previous one."""

import asyncio
import time
from types import SimpleNamespace

import pytest

from node.errors import Refused
from node.server.membership.discovery import PAUSED_WAIT_S, Presence
from node.server.membership.moved_server import COPY_FILE, RETRY_S, refuse_known_copy, require_moved
from raftstate.raft.membership import Member
from tests.support.timing.virtual_time import in_virtual_time


async def start(directory, presence):
    """Return what the server has waited for."""
    node = SimpleNamespace(data_dir=directory, rpc_endpoint="10.0.0.2:8300")
    replica = SimpleNamespace(wait_reason="")
    discovery = SimpleNamespace(presence=lambda member: asyncio.sleep(0, presence))
    await require_moved(Member("s1", "10.0.0.1:8300"), node, replica, discovery)
    return replica.wait_reason


@in_virtual_time
async def test_the_wait_for_a_paused_original_has_a_limit(tmp_path):
    began_at = time.monotonic()
    assert (await start(tmp_path, Presence.PAUSED)).endswith(f"within {PAUSED_WAIT_S / 60:g} minutes")
    assert time.monotonic() - began_at == pytest.approx(PAUSED_WAIT_S, abs=RETRY_S + 0.1)


async def test_a_copy_stays_one_until_its_file_is_deleted(tmp_path):
    assert await start(tmp_path, Presence.ABSENT) == ""
    with pytest.raises(Refused, match=COPY_FILE):
        await start(tmp_path, Presence.RUNNING)
    node = SimpleNamespace(data_dir=tmp_path)
    with pytest.raises(Refused, match=COPY_FILE):
        refuse_known_copy(node)
    (tmp_path / COPY_FILE).unlink()
    refuse_known_copy(node)
