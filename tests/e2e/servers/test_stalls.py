"""Stall notices between real servers, over TLS. `tests/simulation/test_stalls.py` has the rules."""

import asyncio
import time
from pathlib import Path

import pytest

from node.security.tls import contexts
from node.server.node import ServerNode
from raftstate.state import commands as c
from tests.support.nodes.cluster import Cluster, cluster
from tests.support.promises import eventually

TIMINGS = '[raft]\nelection_timeout_min = "1s"\nelection_timeout_max = "1.5s"\n[liveness]\nnode_ttl = "2s"\n'
STALL_S = 2.5


def notice_links(server: ServerNode) -> int:
    return len(server.core.consensus.transport._notice_links)


def terms(made: Cluster) -> set[int]:
    return {server.replica.status().term for server in made.servers.values()}


async def test_a_stall_of_all_servers_causes_no_election(tmp_path: Path) -> None:
    async with cluster(tmp_path, extra=TIMINGS) as made:
        leader = await made.leader()
        await eventually(lambda: all(notice_links(server) == 2 for server in made.servers.values()))
        await eventually(lambda: all(server.replica.leader for server in made.servers.values()))
        before = terms(made)
        time.sleep(STALL_S)  # noqa: ASYNC251 - the servers share this event loop
        await eventually(lambda: leader.replica.follower_stall_s() > 0)
        await leader.backend.apply(c.KVSet("after", b""))
        assert terms(made) == before


async def test_a_broken_link_for_notices_is_dialled_again(tmp_path: Path) -> None:
    async with cluster(tmp_path, servers=2) as made:
        receivers = made.servers["server-1"].core.consensus.transport._notice_receivers
        await eventually(lambda: "server-2" in receivers)
        broken = receivers["server-2"]
        broken.abort()
        await eventually(lambda: receivers.get("server-2", broken) is not broken)


async def test_a_server_without_notices_is_asked_once_and_rejects_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(contexts, "ALPN_NOTICES", "unknown")  # in what the listeners select
    async with cluster(tmp_path, servers=2) as made:
        leader = await made.leader()
        await eventually(lambda: not any(task.get_name().startswith("raft-notices") for task in asyncio.all_tasks()))
        assert leader.core.consensus.transport.connected
        assert notice_links(leader) == 0
        assert "it offered" not in caplog.text
