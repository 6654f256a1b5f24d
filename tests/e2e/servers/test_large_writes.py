"""Large writes take turns, whether they arrive over HTTP or RPC."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from node.api.http.requests.context import CONTEXT
from node.backend.acl.tokens import using_token
from node.backend.fairness.scheduler import scheduler
from raftstate.state.commands import KVSet
from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.nodes.large_reads import cluster, token_for
from tests.support.promises import eventually

WRITER = 'key_prefix "" { policy = "write" }'
VALUE = b"x" * 300_000


async def test_another_token_overtakes_large_writes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with guarded(tmp_path) as node:
        token = await token_with(node.backend, WRITER)
        started: list[str] = []
        may_commit = asyncio.Event()
        apply = node.backend.apply

        async def slow_apply(command: Any, **options: Any) -> Any:
            if isinstance(command, KVSet):
                started.append(command.key)
                await may_commit.wait()
            return await apply(command, **options)

        monkeypatch.setattr(node.backend, "apply", slow_apply)
        greedy = asyncio.gather(*(ask(node, "PUT", "/v1/kv/greedy", token, data=VALUE) for _ in range(10)))
        await eventually(lambda: len(started) >= 2)
        other = asyncio.create_task(ask(node, "PUT", "/v1/kv/other", ROOT, data=VALUE[:20_000]))
        small = asyncio.create_task(ask(node, "PUT", "/v1/kv/small?flags=1", token, data=b"x"))
        await eventually(lambda: "small" in started)
        assert started == ["greedy", "greedy", "small"]
        await eventually(lambda: len(node.runner.app[CONTEXT].large_writes) == 9)
        may_commit.set()
        assert {status for status, _, _ in (*await greedy, await other, await small)} == {200}
        assert started.index("other") <= 4


async def test_a_server_queues_and_reports_an_agents_large_writes(tmp_path: Path) -> None:
    async with cluster(tmp_path) as (server, agent):
        with using_token(await token_for(server, WRITER)):
            await asyncio.gather(*(agent.member.backend.apply(KVSet("key", VALUE)) for _ in range(10)))
        (usage,) = (usage for party, usage in scheduler().ledger.recent().items() if party.query == "KVSet")
        assert usage.sent_bytes >= 10 * len(VALUE)
        assert usage.waited_s > 0
