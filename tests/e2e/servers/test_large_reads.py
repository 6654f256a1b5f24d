"""Large results on their way from a server to an agent."""

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from node.backend.acl.tokens import using_token
from node.backend.fairness.scheduler import scheduler
from node.backend.protocol import wire
from node.backend.state_reads.replies import as_result
from node.errors import Refused
from raftstate.state import commands as c
from tests.support.nodes.large_reads import KEYS, cluster, token_for
from tests.support.promises import PATIENCE_S, eventually

TREE_BYTES = 1000 * len(KEYS)
TREE = {"prefix": "app/"}
READER = 'key_prefix "app/" { policy = "read" }'
PARTIAL = READER + ' key_prefix "app/b/" { policy = "deny" }'


async def read(agent: Any, token: str, **options: Any) -> tuple[list[str], int]:
    with using_token(token):
        result = await agent.member.backend.query("kv.list", TREE, **options)
    return [row.key for row in result.raw], result.index


def sent_bytes() -> int:
    return sum(usage.sent_bytes for party, usage in scheduler().ledger.recent().items() if party.query == "kv.list")


async def test_watchers_with_many_tokens_share_one_download_and_then_its_changes(tmp_path: Path) -> None:
    async with cluster(tmp_path) as (server, agent):
        tokens = [await token_for(server, rules) for rules in [READER, PARTIAL] * 5]
        first = await asyncio.gather(*(read(agent, token) for token in tokens))
        assert [keys for keys, _ in first] == [KEYS, KEYS[:1024]] * 5
        assert (await read(agent, ""))[0] == []
        downloaded = sent_bytes()
        assert TREE_BYTES < downloaded < 2 * TREE_BYTES
        watchers = asyncio.gather(*(read(agent, token, min_index=first[0][1], wait_s=PATIENCE_S) for token in tokens))
        await server.member.backend.apply(c.KVDelete(KEYS[-1]))
        assert [keys for keys, _ in await watchers] == [KEYS[:-1], KEYS[:1024]] * 5
        assert sent_bytes() - downloaded < TREE_BYTES / 5


async def test_an_agent_downloads_no_changes_for_nobody_and_keeps_its_rows_for_an_outage(tmp_path: Path) -> None:
    async with cluster(tmp_path) as (server, agent):
        token = await token_for(server, READER)
        for _ in range(2):
            await read(agent, token, mode="stale")
        downloaded = sent_bytes()
        await server.member.backend.apply(c.KVDelete(KEYS[0]))
        await eventually(lambda: agent.member.backend.cache.peek("kv.list", TREE, token).is_outdated)
        assert sent_bytes() - downloaded < 1000
        assert (await read(agent, token, mode="stale"))[0] == KEYS[1:]
        await server.member.backend.apply(c.KVDelete(KEYS[1]))
        await eventually(lambda: agent.member.backend.cache.peek("kv.list", TREE, token).is_outdated)
        await server.stop()
        await eventually(lambda: not agent.member.backend.link.server)
        assert (await read(agent, token, mode="stale"))[0] == KEYS[1:]


async def test_a_caller_that_accepts_no_pages_gets_whole_results(tmp_path: Path) -> None:
    async with cluster(tmp_path) as (server, agent):
        request = wire.encode(["kv.list", TREE, "default", 0, 0.0, 0, False, await token_for(server, PARTIAL)])
        connection = await agent.member.backend.link.connection(PATIENCE_S)
        for body in await asyncio.gather(*(connection.call(wire.QUERY, request, PATIENCE_S) for _ in range(3))):
            result = as_result(wire.decode(body, wire.QueryReply), "default", "kv.list")
            assert ([row.key for row in result.raw], result.filtered) == (KEYS[:1024], True)


async def test_a_leader_with_followers_keeps_large_trees_out_of_the_log(tmp_path: Path) -> None:
    async with cluster(tmp_path) as (server, agent):
        replica = server.member.backend.replica
        tree = c.TxnKV("get-tree", "app/")
        with using_token(await token_for(server, READER)):
            assert len((await agent.member.backend.apply(c.Txn((tree,) * 5))).value["Results"]) == 5 * len(KEYS)
            with patch.object(replica, "members", return_value=replica.members() * 3):
                assert len((await agent.member.backend.apply(c.Txn((tree,)))).value["Results"]) == len(KEYS)
                with pytest.raises(Refused, match="10,000 keys"):
                    await agent.member.backend.apply(c.Txn((tree,) * 5))
