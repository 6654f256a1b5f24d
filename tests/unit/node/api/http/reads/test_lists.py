"""Long lists are streamed, in every format and through both HTTP front ends."""

import asyncio
import gzip
import itertools
import json
from pathlib import Path

import aiohttp
import pytest

from node.api.http.endpoints import intentions, txn, txn_trees
from node.api.http.reads import lists
from node.backend.fairness.scheduler import scheduler
from raftstate.model.rows.catalog import Check, Node, ServiceInstance
from raftstate.state import commands as c
from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.api.http_api import serving
from tests.support.promises import eventually
from tests.support.timing.work import counted

KEYS = [f"app/{number:04}" for number in range(600)]


@pytest.mark.parametrize("version", [aiohttp.HttpVersion10, aiohttp.HttpVersion11])
async def test_every_format_has_the_same_rows(tmp_path: Path, version: aiohttp.HttpVersion) -> None:
    async with serving(tmp_path) as node, aiohttp.ClientSession(version=version, auto_decompress=False) as http:

        async def get(options: str, encoding: str) -> bytes:
            async with http.get(
                f"{node.url}/v1/kv/?recurse{options}", headers={"Accept-Encoding": encoding}
            ) as response:
                assert "Content-Length" not in response.headers
                return await response.read()

        for key in (*KEYS, "_lictor/hidden"):
            await node.backend.apply(c.KVSet(key, b"x" * 1000))
        rows = json.loads(await get("", "identity"))
        assert [row["Key"] for row in rows] == KEYS
        assert json.loads(gzip.decompress(await get("", "gzip"))) == rows
        assert gzip.decompress(await get("&pretty", "gzip")).decode() == json.dumps(rows, indent=4) + "\n"


async def test_a_stalled_client_holds_up_only_its_own_callers_streams(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lists, "STREAMS_PER_CALLER_MAX", 1)
    async with guarded(tmp_path) as node:
        for key in KEYS[:60]:
            await node.backend.apply(c.KVSet(key, b"x" * 500_000))
        token = await token_with(node.backend, 'key_prefix "app/" { policy = "read" }')
        async with node.http.get(
            f"{node.url}/v1/kv/app/?recurse&token={token}", headers={"Accept-Encoding": "identity"}
        ):
            await eventually(lambda: len(node.runner.listener.write_deadlines))
            second = asyncio.create_task(ask(node, "GET", "/v1/kv/app/000?recurse", token))
            assert len(json.loads((await ask(node, "GET", "/v1/kv/app/?recurse", ROOT))[1])) == 60
            assert not second.done()
            assert sum(usage.sent_bytes for usage in scheduler().ledger.recent().values()) < 30_000_000
        assert len(json.loads((await second)[1])) == 10


@pytest.mark.parametrize("mode", ["stale", "cached"])
async def test_shared_pages_keep_filters_and_tokens_apart(tmp_path: Path, mode: str) -> None:
    async with guarded(tmp_path) as node:
        for port in range(1000, 1300):
            name = f"n{port}"
            await node.backend.apply(
                c.CatalogRegister(Node(name, "10.0.0.1"), ServiceInstance(name, "web", "web", port=port))
            )
        partial = await token_with(
            node.backend, 'service "web" { policy = "read" } node_prefix "n11" { policy = "read" }'
        )

        async def ports(token: str, options: str = "") -> list[int]:
            _, text, _ = await ask(node, "GET", f"/v1/health/service/web?{mode}{options}", token)
            return [row["Service"]["Port"] for row in json.loads(text)]

        for _ in range(2):
            assert await ports(ROOT) == list(range(1000, 1300))
            assert await ports(partial) == list(range(1100, 1200))
            assert await ports(ROOT, "&filter=Service.Port==1007") == [1007]
            assert await ports(partial, "&filter=Service.Port==1007") == []
            assert (await ports(ROOT, "&near=n1200"))[:2] == [1200, 1000]


async def test_a_transaction_that_only_reads_a_large_tree_stays_out_of_the_log(tmp_path, monkeypatch) -> None:
    async with guarded(tmp_path) as node:
        for key in KEYS:
            await node.backend.apply(c.KVSet(key, b"x"))
        token = await token_with(
            node.backend, 'key_prefix "app/" { policy = "read" } key "app/0007" { policy = "deny" }'
        )
        verbs = ("get", "get-or-empty", "check-index", "check-session", "check-not-exists")
        for verb, key in itertools.product(verbs, (KEYS[9], "app/none")):
            reads = [{"KV": {"Verb": "get-tree", "Key": "app/"}}, {"KV": {"Verb": verb, "Key": key}}]
            with monkeypatch.context() as patch:
                patch.delattr(txn, "write")
                status, paged, _ = await ask(node, "PUT", "/v1/txn", token, json=reads)
            with monkeypatch.context() as patch:
                patch.setattr(txn_trees, "ATTEMPTS", 0)
                logged_status, logged, _ = await ask(node, "PUT", "/v1/txn", token, json=reads)
            assert status == logged_status, (verb, key)
            assert json.loads(paged) == json.loads(logged)
            assert "app/0007" not in paged


async def test_repeating_a_service_does_not_multiply_the_rows(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        await node.backend.apply(
            c.CatalogRegister(Node("n", "10.0.0.1"), ServiceInstance("n", "web", "web", port=80))
        )
        _, text, _ = await ask(node, "GET", "/v1/discovery/prometheus?" + "service=web&" * 300, ROOT)
        assert len(json.loads(text)) == 1


async def test_matching_many_names_lets_the_loop_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    events = []
    name_of = intentions.name_of

    def recorded(*arguments):
        events.append("name")
        asyncio.get_running_loop().call_soon(events.append, "loop")
        return name_of(*arguments)

    monkeypatch.setattr(intentions, "name_of", recorded)
    async with serving(tmp_path) as node:
        names = "&".join(f"name=s{number}" for number in range(700))
        assert len(await node.get(f"/v1/connect/intentions/match?stale&by=source&{names}")) == 700
    assert events.index("loop") < 700


async def test_the_diagnosis_of_many_failing_services_lets_the_loop_run(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.get("/v1/mesh/status")  # imports the handler
        for name in (f"s{number}" for number in range(300)):
            check = Check(node="n", check_id=name, name="http", status="critical", service_id=name)
            service = ServiceInstance("n", name, name, port=80)
            await node.backend.apply(c.CatalogRegister(Node("n", "127.0.0.2"), service, (check,)))
        request = asyncio.create_task(node.get("/v1/mesh/status"))
        calls = []
        while not request.done():
            with counted() as work:
                await asyncio.sleep(0)
            calls.append(work.calls)
        assert len(request.result()["Troubles"]) >= 300
        assert max(calls) < sum(calls) / 2
