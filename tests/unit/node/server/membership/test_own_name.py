"""A server records its certificate, so that it can be expelled while it is down."""

from types import SimpleNamespace

from node.server.membership.own_name import record_own_name
from raftstate.state import commands as c
from raftstate.state import levels
from raftstate.state.hosts import is_banned
from tests.support.state.log import Log

HOST_ID = "ab" * 8


async def test_a_server_that_has_neither_joined_nor_got_tokens_is_banned_by_its_name():
    log = Log()
    log.do(c.KVSet(levels.KEY, b"3"))

    async def until(condition):
        assert condition(), "it would wait forever"

    async def apply(command):
        value = log.do(command)
        return SimpleNamespace(unwrap=lambda: value)

    replica = SimpleNamespace(id="s3", machine=log.machine, watches=SimpleNamespace(until=until))
    await record_own_name(SimpleNamespace(replica=replica, node="s3", host_id=HOST_ID, apply=apply))
    log.do(c.ExpelHost("s3"))
    assert is_banned(log.machine.store, HOST_ID, "s3", is_server=True)
