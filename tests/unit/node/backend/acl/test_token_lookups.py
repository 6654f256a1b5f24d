"""When a request sends the versions of its tokens to the leader, and when it runs again with the leader's."""

import asyncio

import msgspec
import pytest

from node.backend.acl.token_versions import (
    ATTEMPTS_MAX,
    TokenLookups,
    current_lookups,
    record_write,
    unconfirmed_versions,
    with_current_tokens,
)
from node.backend.protocol.wire import ApplyReply, encode
from node.errors import OutdatedToken
from raftstate.state.commands import KVSet
from tests.support.api.server_link import Link
from tests.support.timing.virtual_time import in_virtual_time


async def test_a_request_runs_again_only_while_that_can_help():
    async def attempts(versions, *, writes=False):
        at_leader = []

        async def request():
            lookups = current_lookups()
            if version := versions[len(at_leader)]:
                lookups.versions["hash"] = bytes([version])
            at_leader.append(lookups.at_leader)
            if writes:
                record_write()
            raise OutdatedToken

        with pytest.raises(OutdatedToken):
            await with_current_tokens(request)
        return at_leader

    assert await attempts(range(1, 99)) == [False] + [True] * (ATTEMPTS_MAX - 1)
    assert await attempts([1, 1, 2]) == [False, True], "the leader's version was rejected too"
    assert await attempts([0, 1]) == [False], "only the sender can correct its versions"
    assert await attempts([1, 2], writes=True) == [False], "it would write twice"


def test_versions_are_sent_until_the_first_write():
    with TokenLookups((("theirs", b"1"),)) as lookups:
        lookups.versions["ours"] = b"2"
        assert unconfirmed_versions() == (("theirs", b"1"), ("ours", b"2"))
        record_write()
        assert unconfirmed_versions() == ()
    assert current_lookups() is None


@in_virtual_time
async def test_an_agent_sends_the_versions_with_each_read_that_the_leader_serves():
    link = Link()
    link.value = None
    with TokenLookups((("hash", b"1"),)):
        for mode in ("default", "consistent", "stale"):
            await link.backend.query("kv.get", {"key": "a"}, mode=mode)
    assert [(read.mode, len(read.token_versions)) for read in link.reads] == [
        ("default", 1),
        ("consistent", 1),
        ("stale", 0),
    ]


@in_virtual_time
async def test_a_request_that_an_agent_has_written_for_is_settled(monkeypatch):
    link = Link()
    monkeypatch.setattr(link, "call", lambda *_: asyncio.sleep(0, encode(ApplyReply(2, msgspec.Raw(encode(True))))))
    with TokenLookups((("hash", b"1"),)):
        await link.backend.apply(KVSet("a", b"1"))
        assert unconfirmed_versions() == ()
