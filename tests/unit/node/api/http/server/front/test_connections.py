"""Connections to the HTTP listener: pipelining, handover to aiohttp, failures and disconnects."""

import asyncio
import json
from pathlib import Path

import pytest

from node.errors import BadRequest
from tests.support.http.raw import RawAnswer, RawClient
from tests.support.promises import eventually
from tests.unit.node.api.http.server.front.support_front import HOST, KV, READ, WEB, both, get, own, put

CHUNKED = b"PUT /v1/kv/p HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\n\r\n2\r\nab\r\n1\r\nc\r\n0\r\n\r\n"


STREAMS: dict[str, tuple[list[bytes], list[int]]] = {
    "two reads": ([READ, READ], [200, 200]),
    "reads around a write": ([READ, KV, READ, get("/v1/kv/p?raw"), READ], [200] * 5),
    "a chunked body, then plain ones": ([READ, CHUNKED, READ, KV, get("/v1/kv/p?raw")], [200] * 5),
    "odd ones between": ([READ, get("/v1/kv/p", b"Expect: nothing\r\n"), READ], [200, 417, 200]),
    "an empty line before": ([b"\r\n", READ, READ], [200, 200]),
    "an empty line between": ([READ, b"\r\n", READ], [200, 200]),
    "many": ([READ, KV] * 60, [200] * 120),
    "junk at the end": ([READ, KV, b"junk\r\n\r\n"], [200, 200, 400]),
    "a bare line feed": ([READ, b"GET /v1/kv/p HTTP/1.1\nHost: a\n\n\r\n\r\n"], [200, 400]),
    "two lengths": ([READ, KV.replace(b"Content-L", b"Content-Length: 3\r\nContent-L")], [200, 400]),
    "length and chunks": ([READ, CHUNKED.replace(b"Transf", b"Content-Length: 3\r\nTransf")], [200, 400]),
    "no host": ([READ, b"GET /v1/status/leader HTTP/1.1\r\n\r\n"], [200, 400]),
}


@pytest.mark.parametrize("name", STREAMS)
@pytest.mark.parametrize("split", [0, 1, 7, 100])
async def test_pipelined_requests_are_answered_in_order(tmp_path: Path, name: str, split: int) -> None:
    requests, statuses = STREAMS[name]
    if name == "many" and split in (1, 7):
        requests, statuses = requests[:6], statuses[:6]
    # What makes the other side close comes in one piece: it would not read the rest, and reset the connection.
    whole = 1 if statuses[-1] == 400 else 0
    data = b"".join(requests[: len(requests) - whole])
    pieces = [data[start : start + split] for start in range(0, len(data), split)] if split else [data]
    pieces += requests[len(requests) - whole :]
    async with both(tmp_path) as (_, fast, slow):
        answers: list[list[RawAnswer]] = []
        for port in (fast, slow):
            async with await RawClient.open(port) as client:
                for piece in pieces if split else [b"".join(pieces)]:
                    client.send(piece)
                    await asyncio.sleep(0)
                answers.append([])
                # aiohttp alone forgets sound requests that came in one piece with one that is malformed.
                while len(answers[-1]) < len(statuses) and 400 not in [one.status for one in answers[-1]]:
                    answers[-1].append(await client.answer())
        quick, plain = answers
        assert [one.status for one in quick] == statuses
        if statuses[-1] != 400:
            shown = [[(one.status, one.body, [name for name, _ in one.fields]) for one in lane] for lane in answers]
            assert shown[0] == shown[1]
        else:
            assert (quick[-1].status, quick[-1].header("Connection")) == (400, plain[-1].header("Connection"))


async def test_non_plain_requests_are_handed_over_to_aiohttp(tmp_path: Path) -> None:
    async with both(tmp_path) as (node, fast, _):
        async with await RawClient.open(fast) as client:
            client.send(put("/v1/kv/e", b"", more=b"Expect: 100-continue\r\n").replace(b"Length: 0", b"Length: 3"))
            assert (await client.answer()).status == 100
            client.send(b"abc")
            assert (await client.answer()).body == b"true"
            client.send(get("/v1/kv/e?raw"))
            assert (await client.answer()).body == b"abc"
        async with await RawClient.open(fast) as client:
            client.send(get("/v1/kv/e", method=b"HEAD") + get("/v1/kv/e?raw"))
            assert (await client.answer(head_only=True)).status == 405
        async with await RawClient.open(fast) as client:
            client.send(b"GET /v1/kv/e?raw HTTP/1.0\r\n\r\n")
            answer = await client.answer()
            assert (answer.body, await client.ended()) == (b"abc", b"")
        async with await RawClient.open(fast) as client:
            client.send(get("/v1/kv/e?raw", b"Connection: close\r\n"))
            answer = await client.answer()
            assert (answer.body, answer.header("Connection"), await client.ended()) == (b"abc", "close", b"")
        async with await RawClient.open(fast) as client:
            client.send(b"GET /v1/kv/" + b"x" * 9000 + b" HTTP/1.1\r\n" + HOST + b"\r\n")
            assert (await client.answer()).status == 400
            client.send(get("/v1/kv/e?raw", b"Content-Type: " + b"x" * 9000 + b"\r\n"))
            assert (await client.answer()).status == 400
            client.send(get("/v1/kv/e?raw", b"Cookie: a=" + b"x" * 60_000 + b"\r\n"))
            assert (await client.answer()).body == b"abc"
            client.send(get("/v1/kv/e?filter=" + "x" * 70_000))
            assert (await client.answer()).status == 400
        async with await RawClient.open(fast) as client:
            client.send(b"GET /v1/kv/" + b"x" * 70_000)
            answer = await client.answer()
            assert (answer.status, answer.header("Connection")) == (431, "close")
        async with await RawClient.open(fast) as client:
            client.send(get("/v1/agent/monitor"))
            await eventually(lambda: any(one.served_by_aiohttp() for one in node.runner.listener.connections))


async def test_a_tls_handshake_is_rejected_at_once(tmp_path: Path) -> None:
    async with both(tmp_path) as (_, fast, _), await RawClient.open(fast) as client:
        client.send(b"\x16\x03\x01\x02\x00\x01")
        answer = await client.answer()
        assert (answer.status, b"not HTTPS" in answer.body) == (400, True)


async def test_a_blocking_query_responds_on_change_and_ends_on_disconnect(tmp_path: Path) -> None:
    async with both(tmp_path) as (node, fast, _):
        watches = node.backend.watches
        async with await RawClient.open(fast) as client:
            client.send(get("/v1/health/service/web?stale"))
            index = (await client.answer()).header("X-Consul-Index")
            idle = len(watches)
            client.send(get(f"/v1/health/service/web?stale&index={index}&wait=60s") + get("/v1/status/leader"))
            await eventually(lambda: len(watches) > idle)
            await node.put("/v1/catalog/register", WEB | {"Service": WEB["Service"] | {"Port": 7}})  # type: ignore[operator]
            answer = await client.answer()
            assert json.loads(answer.body)[0]["Service"]["Port"] == 7
            assert (await client.answer()).status == 200
            index = answer.header("X-Consul-Index")
            client.send(get(f"/v1/health/service/web?index={index}&wait=60s"))
            await eventually(lambda: len(watches) > idle)
        await eventually(lambda: len(watches) <= idle)


@pytest.mark.parametrize(
    ("raised", "status"),
    [(ConnectionError("planted"), 500), (TimeoutError("planted"), 504), (asyncio.CancelledError("planted"), None)],
)
async def test_a_failed_handler_is_answered_with_500_and_the_connection_closes(
    tmp_path: Path, raised: BaseException, status: int | None
) -> None:
    async with both(tmp_path) as (node, fast, _):

        async def broken(*_: object, **__: object) -> object:
            raise raised

        node.backend.query = broken  # type: ignore[method-assign, assignment]
        async with await RawClient.open(fast) as client:
            client.send(READ + READ)
            if status is not None:
                answer = await client.answer()
                assert (answer.status, answer.header("Connection")) == (status, "close")
            assert await client.ended() == b""
            await eventually(lambda: own(node) == 1)  # the one that wrote what `both` shows


async def test_the_handler_reports_an_error_of_a_repeated_read(tmp_path: Path) -> None:
    async with both(tmp_path) as (node, fast, _):

        def broken(*_: object) -> None:
            raise BadRequest("planted")

        async with await RawClient.open(fast) as client:
            node.runner.listener.stale_read = broken
            for _ in range(3):
                client.send(READ)
                assert (await client.answer()).status == 200


async def test_a_request_in_progress_is_answered_during_shutdown(tmp_path: Path) -> None:
    async with both(tmp_path) as (node, fast, _):
        release, begun, query = asyncio.Event(), asyncio.Event(), node.backend.query

        async def held(*args: object, **kwargs: object) -> object:
            begun.set()
            await release.wait()
            return await query(*args, **kwargs)  # type: ignore[arg-type]

        node.backend.query = held  # type: ignore[method-assign, assignment]
        async with await RawClient.open(fast) as client, await RawClient.open(fast) as idle:
            client.send(READ)
            await begun.wait()
            ending = asyncio.create_task(node.runner.listener.shutdown(5))
            assert await idle.ended() == b""
            release.set()
            answer = await client.answer()
            assert (answer.status, answer.header("Connection")) == (200, "close")
            await ending
