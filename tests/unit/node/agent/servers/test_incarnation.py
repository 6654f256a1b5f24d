"""An agent starts over only on the word of a leader, and only if its indexes may have lost their meaning."""

import asyncio

import msgspec
import pytest

from node.agent.servers.incarnation import IncarnationMonitor
from node.backend.protocol.wire import HeartbeatReply, QueryReply, QueryRequest, decode, encode
from node.errors import NoLeader
from node.server.backend.incarnation import Incarnation


class Connection:
    def __init__(self, leader_index, meanwhile=lambda: None):
        self.leader_index = leader_index
        self.meanwhile = meanwhile
        self.calls = 0

    async def call(self, method, body, timeout_s):
        assert decode(body, QueryRequest).mode == "consistent"
        self.calls += 1
        self.meanwhile()
        if not self.leader_index:
            raise NoLeader
        return encode(QueryReply(1, self.leader_index, True, 0, msgspec.Raw(encode(None))))


async def beat(monitor, connection, cluster="c", name=b"n"):
    monitor.on_heartbeat(connection, HeartbeatReply(True, 0, (), cluster_id=cluster, incarnation=name))
    await asyncio.sleep(0)


async def at_index_100():
    monitor = IncarnationMonitor(lambda: None)
    await beat(monitor, Connection(90))
    monitor.record_index(100)
    return monitor


@pytest.mark.parametrize(
    ("leader_index", "cluster", "name", "changes"),
    [(100, "c", b"n", 0), (100, "c", b"", 0), (99, "c", b"n", 1), (200, "c", b"new", 1), (200, "new", b"", 1)],
)
async def test_a_new_connection_is_judged_once(leader_index, cluster, name, changes):
    monitor = await at_index_100()
    connection = Connection(leader_index)
    for _ in range(3):
        await beat(monitor, connection, cluster, name)
    assert (monitor.changes, monitor.first_index, connection.calls) == (changes, changes * leader_index, 1)


async def test_nothing_changes_until_a_leader_confirms_it():
    monitor = await at_index_100()
    connection = Connection(0)
    await beat(monitor, connection, name=b"new")
    assert monitor.changes == 0
    connection.leader_index = 50
    await beat(monitor, connection, name=b"new")
    assert monitor.changes == 1


async def test_a_write_during_the_confirmation_is_no_rollback():
    monitor = await at_index_100()
    await beat(monitor, Connection(100, lambda: monitor.record_index(101)))
    assert monitor.changes == 0


def test_a_name_survives_an_election_but_not_a_restore():
    state = object()
    server = Incarnation(lambda: state)
    server.follow(b"first")
    assert server.lead() == b"first"
    state = object()
    assert server.name == b""
    assert server.lead() == server.name not in (b"", b"first")
