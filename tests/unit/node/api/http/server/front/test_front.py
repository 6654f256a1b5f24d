"""The HTTP listener answers plain requests with the same bytes as aiohttp's protocol."""

import json
from pathlib import Path
from unittest.mock import patch

import pytest

from node.api.http.server.front.heads import BODY_BYTES_MAX
from node.backend.acl.tokens import hash_secret
from node.backend.interface import QueryResult
from raftstate.model.rows.acl import Policy, Token
from raftstate.state.commands import DeleteToken, UpsertPolicy
from tests.support.api.acl import ROOT, guarded, token_with
from tests.support.api.acl import ask as ask_with
from tests.support.http.raw import RawAnswer, RawClient
from tests.unit.node.api.http.server.front.support_front import WEB, both, get, own, put


async def ask(port: int, request: bytes, times: int = 1) -> list[RawAnswer]:
    """Ask over and over, on one connection unless its other end closes it."""
    answers: list[RawAnswer] = []
    while len(answers) < times:
        async with await RawClient.open(port) as client:
            try:
                while len(answers) < times:
                    client.send(request)
                    answers.append(await client.answer())
            except EOFError, ConnectionError:
                assert answers, request
    return answers


READS = [
    "/v1/health/service/web?stale", "/v1/health/service/web?passing&stale", "/v1/health/service/web",
    "/v1/health/service/web?passing=1&tag=v1&stale=", "/v1/health/service/web?passing=maybe", "/v1/health/service/",
    "/v1/health/service/web?stale&pretty", "/v1/health/service/web?consistent", "/v1/health/service/web?cached",
    "/v1/health/service/web?stale&consistent", "/v1/health/service/none?stale", "/v1/health/service/w%65b?stale",
    "/v1/health/service/web?stale&filter=Service.Port==80", "/v1/health/service/web?stale&filter=Service.Port+==+80",
    "/v1/health/service/web?stale&filter=%28Node.Node%3D%3D%22n2%22%29", "/v1/health/service/web?filter=Bad+stuff",
    "/v1/health/service/web?stale&near=n3", "/v1/health/service/web?stale&node-meta=zone:a", "/v1/health/connect/web",
    "/v1/health/service/web?stale&dc=elsewhere", "/v1/health/service/web?stale&dc=dc1", "/v1/health/node/n2?stale",
    "/v1/health/service/web?index=x", "/v1/health/service/web?index=99999&wait=1ms", "/v1/health/state/any?stale",
    "/v1/health/service/web?max_stale=10s", "/v1/health/service/web?max_stale=x", "/v1/health/service/web?wait=-1s",
    "/v1/catalog/service/web?stale", "/v1/catalog/service/web?stale&pretty=1", "/v1/catalog/service/web?tag=v1",
    "/v1/catalog/services?stale", "/v1/catalog/nodes?stale", "/v1/catalog/node/n2?stale", "/v1/catalog/datacenters",
    "/v1/kv/a/b", "/v1/kv/a/b?raw", "/v1/kv/a?recurse", "/v1/kv/?keys&separator=/", "/v1/kv/none", "/v1/kv/",
    "/v1/kv/a%2Fb", "/v1/kv/a//b", "/v1/kv/../kv/a/b", "/v1/kv/a/b?stale&token=x", "/v1/status/leader", "/", "/v1",
    "/v1/agent/self", "/v1/agent/services", "/v1/agent/checks", "/v1/agent/service/mine", "/v1/connect/ca/roots",
    "/v1/agent/service/none", "/v1/no/such", "/v1/health/service/web?stale#x", "/v1/kv/a b", "//v1/kv/a/b", "*",
    "/v1/kv/a/b?x=%00&y=%ff&z=+;&&=", "/v1/health/service/" + "x" * 3000, "/v1/agent/health/service/name/mine",
    "/ui/", "/v1/kv/\u00fc", "http://127.0.0.1:8500/v1/kv/a/b", "/v1/health/service/web?" + "a=1&" * 500 + "stale",
]  # fmt: skip


async def test_read_responses_match_aiohttp(tmp_path: Path) -> None:
    async with both(tmp_path) as (_, fast, slow):
        for path in READS:
            quick, plain = await ask(fast, get(path), 3), await ask(slow, get(path), 1)
            assert [one.stable() for one in quick] == [plain[0].stable()] * 3, path


HEADERS = [
    b"Origin: http://evil.example\r\n", b"Sec-Fetch-Site: cross-site\r\n", b"Cache-Control: max-age=x\r\n",
    b"Accept: text/html\r\n", b"Connection: Keep-Alive\r\n", b"X-Consul-Token:  a  \r\n", b"X-Empty:\r\n",
    b"Accept-Encoding: gzip, br\r\n", b"Cache-Control: max-age=3, must-revalidate\r\n", b"X: \xc3\xbc\r\n",
    b"X-Consul-Token: a\r\nX-Consul-Token: b\r\n", b"X: a\r\n b\r\n", b"Content-Length: 0\r\n",
    b"Connection: close\r\n", b"Connection: close, TE\r\n",
    b"".join(b"X-%d: 1\r\n" % number for number in range(60)),
]  # fmt: skip


async def test_headers_have_the_same_effect_as_with_aiohttp(tmp_path: Path) -> None:
    async with both(tmp_path) as (_, fast, slow):
        for more in HEADERS:
            for request in (
                get("/v1/health/service/web?stale", more),
                put("/v1/kv/h", b"1", more=more if b"Length" not in more else b""),
                get("/v1/kv/h", more, method=b"DELETE"),
            ):
                (quick,), (plain,) = await ask(fast, request), await ask(slow, request)
                assert quick.stable() == plain.stable(), request
        evil = get("/v1/health/service/web?stale").replace(b"127.0.0.1:8500", b"evil.example")
        (quick,), (plain,) = await ask(fast, evil), await ask(slow, evil)
        assert quick.status == 403
        assert quick.stable() == plain.stable()


WRITES = [
    put("/v1/kv/k", b"value"), put("/v1/kv/k?flags=7", b""), put("/v1/kv/k?flags=x", b""), put("/v1/kv/", b"v"),
    put("/v1/kv/k?cas=0", b"v"), put("/v1/kv/k?cas=1&acquire=x", b"v"), put("/v1/kv/k?acquire=none", b"v"),
    put("/v1/kv/sp%20ace", b"v"), put("/v1/kv/k", b"\x00" * 40_000), put("/v1/kv/k", b"v" * (BODY_BYTES_MAX + 1)),
    put("/v1/kv/k", b"v" * 600_000), get("/v1/kv/k", method=b"PUT"), get("/v1/kv/k", method=b"DELETE"),
    put("/v1/agent/service/register", {"Name": "mine", "Port": 2}), put("/v1/agent/service/register", b"{"),
    put("/v1/agent/service/register", {}), put("/v1/agent/service/register", {"Name": "x", "Port": "no"}),
    put("/v1/agent/service/deregister/mine"), put("/v1/agent/service/deregister/none"),
    put("/v1/catalog/register", WEB), put("/v1/catalog/register", {"Node": "x"}), put("/v1/catalog/register", b""),
    put("/v1/catalog/deregister", {"Node": "n9"}), put("/v1/kv/k", b"v", more=b"X-Lictor-Request-Id: ?\r\n"),
    put("/v1/catalog/register", WEB, method="POST"), put("/v1/session/create", {"TTL": "nope"}),
    put("/v1/txn", [{"KV": {"Verb": "get", "Key": "a/b"}}]), put("/v1/kv/a", b"v", method="PATCH"),
    put("/v1/kv/k", b"v", more=b"Content-Type: application/x-www-form-urlencoded\r\n"),
]  # fmt: skip


async def test_write_responses_match_aiohttp(tmp_path: Path) -> None:
    async with both(tmp_path) as (node, fast, slow):
        for request in WRITES:
            seen = []
            for port in (fast, slow):
                await node.put("/v1/agent/service/register", {"Name": "mine", "Port": 1})
                await ask(slow, get("/v1/kv/k", method=b"DELETE"))
                (answer,) = await ask(port, request)
                (value,) = await ask(slow, get("/v1/kv/k?raw"))
                seen.append((answer.stable(), value.status, value.body))
            assert seen[0] == seen[1], request[:200]


@pytest.mark.parametrize(
    "path", ["/v1/health/service/web?stale", "/v1/catalog/service/web?stale&passing", "/v1/kv/a/b", "/v1/agent/self"]
)
async def test_plain_requests_are_not_handed_over_to_aiohttp(tmp_path: Path, path: str) -> None:
    async with both(tmp_path) as (node, fast, _):
        async with await RawClient.open(fast) as client:
            before = own(node)
            for request in (get(path), get(path), put("/v1/kv/z", b"1"), get("/v1/kv/z", method=b"DELETE")):
                client.send(request)
                assert (await client.answer()).status == 200
            assert own(node) == before >= 1


@pytest.mark.parametrize("path", ["/v1/health/service/web?stale", "/v1/kv/a/b?index=99999&wait=1ms", "/v1/no/such"])
async def test_connection_close_stays_on_the_fast_path_and_ends_the_connection(tmp_path: Path, path: str) -> None:
    request = get(path, b"Connection: Close\r\n")
    async with both(tmp_path) as (node, fast, slow):
        (plain,) = await ask(slow, request)
        with patch.object(node.runner.listener, "create_aiohttp_protocol", None):
            for _ in range(3):  # the later responses may be cached
                async with await RawClient.open(fast) as client:
                    client.send(request + get("/v1/kv/a/b", method=b"DELETE"))
                    assert (await client.answer()).stable() == plain.stable()
                    assert await client.ended() == b""
        assert (await ask(fast, get("/v1/kv/a/b")))[0].status == 200, "a request after the last one was served"


async def test_a_repeated_read_is_answered_without_its_handler_until_its_rows_change(tmp_path: Path) -> None:
    async with both(tmp_path) as (node, fast, _):
        runs = 0
        query = node.backend.query

        async def counted(*args: object, **kwargs: object) -> object:
            nonlocal runs
            runs += 1
            return await query(*args, **kwargs)  # type: ignore[arg-type]

        node.backend.query = counted  # type: ignore[method-assign, assignment]
        request = get("/v1/health/service/web?passing&stale")
        async with await RawClient.open(fast) as client:

            async def read() -> RawAnswer:
                client.send(request)
                return await client.answer()

            first = await read()
            assert runs == 1
            again = await read()
            assert (runs, again.stable()) == (1, first.stable())
            await node.put("/v1/kv/other", 1)
            assert (await read()).body == first.body
            assert runs == 1
            await node.put("/v1/catalog/register", WEB | {"Service": WEB["Service"] | {"Port": 99}})  # type: ignore[operator]
            changed = await read()
            assert runs == 2
            assert json.loads(changed.body)[0]["Service"]["Port"] == 99
            assert int(changed.header("X-Consul-Index")) > int(first.header("X-Consul-Index"))
            await node.put("/v1/catalog/deregister", {"Node": "n2"})
            assert json.loads((await read()).body) == []


async def test_a_repeated_read_obeys_max_stale(tmp_path: Path) -> None:
    def a_minute_old(index, known_leader, _, *rest):
        return QueryResult(index, known_leader, 60_000, *rest)

    async with both(tmp_path) as (_, fast, _):
        request = get("/v1/health/service/web?max_stale=10s")
        (fresh,) = await ask(fast, request)
        with patch("tests.support.api.local_backend.QueryResult", a_minute_old):
            (aged,) = await ask(fast, request)
        assert [answer.header("X-Consul-Effective-Consistency") for answer in (fresh, aged)] == ["stale", "leader"]


async def test_a_cached_response_is_reused_only_while_its_token_has_permission(
    tmp_path: Path,
) -> None:
    async with guarded(tmp_path) as node, await RawClient.open(node.port) as client:
        assert (await ask_with(node, "PUT", "/v1/catalog/register", ROOT, json=WEB))[0] == 200
        rules = 'node_prefix "" { policy = "read" } service "web" { policy = "read" }'
        seeing, other = await token_with(node.backend, rules), await token_with(node.backend, rules)

        async def told(token: str) -> tuple[int, bool, str]:
            row = b"X-Consul-Token: %s\r\n" % token.encode() if token else b""
            client.send(get("/v1/health/service/web?stale", row))
            answer = await client.answer()
            return answer.status, b"web-1" in answer.body, answer.header("X-Consul-Results-Filtered-By-ACLs")

        def row_of(token: str) -> Token:
            return node.backend.machine.store.tokens.by_secret_hash[hash_secret(token)]

        shown, hidden = (200, True, ""), (200, False, "true")
        for token, expected in (("", (200, False, "")), (ROOT, shown), (seeing, shown), (other, shown)) * 3:
            assert await told(token) == expected
        heads = node.runner.listener.heads._heads.values()
        assert sum(head.cached_response is not None for head in heads) == 4
        await node.backend.apply(UpsertPolicy(Policy(row_of(seeing).policies[0], "narrower", rules="")))
        assert await told(seeing) == hidden
        await node.backend.apply(DeleteToken(row_of(other).accessor_id))
        assert (await told(other))[0] == 403
        assert await told(ROOT) == shown
        await ask_with(node, "PUT", "/v1/agent/token/default", ROOT, json={"Token": ROOT})
        assert await told("") == shown
        assert not any(one.served_by_aiohttp() for one in node.runner.listener.connections)
