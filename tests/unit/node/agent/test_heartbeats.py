"""A heartbeat counts, whatever text it carries."""

import asyncio
from pathlib import Path

import pytest

from tests.support.api.http_api import Node, serving

UPDATE = "/v1/agent/check/update/job"
PASS = "/v1/agent/check/pass/job?note="
CUT = "x" * 4096 + " ... (captured 4096 of {} bytes)"


async def send(node: Node, target: bytes, body: bytes = b"", content_type: bytes = b"application/json") -> int:
    """Return the status of a request that no HTTP library would send as it is."""
    reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
    head = b"PUT %b HTTP/1.1\r\nHost: localhost\r\nContent-Type: %b\r\nContent-Length: %d\r\n\r\n"
    writer.write(head % (target, content_type, len(body)) + body)
    status = int((await reader.readline()).split()[1])
    writer.close()
    await writer.wait_closed()
    return status


async def outputs(node: Node) -> set[tuple[str, str]]:
    """Return the check's status and output, as the agent and the catalog have them."""
    rows = [(await node.get("/v1/agent/checks"))["job"], *await node.get("/v1/health/node/n1")]
    return {(row["Status"], row["Output"]) for row in rows if row["CheckID"] == "job"}


async def test_an_output_is_repaired_or_cut(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.put("/v1/agent/check/register", {"Name": "job", "TTL": "1h"})
        for sent, charset, stored in (
            (b"r\xe9ussi", b"", "r\ufffdussi"),
            (b"r\xe9ussi", b"; charset=utf-8", "r\ufffdussi"),
            (b"r\xe9ussi\x81", b"; charset=windows-1252", "réussi\ufffd"),
            (rb"a\ud83d", b"", "a\ufffd"),
            (rb"\uDE00\ud83d\ud83d\ude00", b"", "\ufffd\ufffd😀"),
            (rb"C:\\ud83d \u0000\u001b", b"", "C:\\ud83d \0\x1b"),
            (b"x" * 100_000, b"", CUT.format(100_000)),
        ):
            await node.put("/v1/agent/check/fail/job")
            body = b'{"Status": "passing", "Output": "%b"}' % sent
            assert await send(node, UPDATE.encode(), body, b"application/json" + charset) == 200
            assert await outputs(node) == {("passing", stored)}


@pytest.mark.parametrize(
    "note", [b"r%E9ussi", b"%ED%A0%BD", b"a%00%0Ab", b"100%", b"r\xe9ussi", b"x" * 60_000], ids=len
)
async def test_a_note_is_repaired_or_cut(tmp_path: Path, note: bytes) -> None:
    async with serving(tmp_path) as node:
        await node.put("/v1/agent/check/register", {"Name": "job", "TTL": "1h"})
        assert await send(node, PASS.encode() + note) == 200
        ((status, output),) = await outputs(node)
        assert status == "passing"
        assert 0 < len(output) <= len(CUT.format(len(note)))


@pytest.mark.parametrize("note", ["ж".encode() * 12_000, b"%D0%B6" * 12_000, b"x" * 900_000], ids=len)
async def test_a_note_is_cut_to_fit_into_the_head(tmp_path: Path, note: bytes) -> None:
    async with serving(tmp_path) as node:
        await node.put("/v1/agent/check/register", {"Name": "job", "TTL": "1h"})
        reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
        for verb, status in ((b"pass", "passing"), (b"warn", "warning")):  # the first hands the connection to aiohttp
            writer.write(b"PUT /v1/agent/check/%b/job?note=%b HTTP/1.1\r\nHost: localhost\r\n\r\n" % (verb, note))
            assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200")
            ((stored_status, output),) = await outputs(node)
            assert stored_status == status
            assert output.startswith(("ж" * 2000, "x" * 4000))
        writer.close()
        await writer.wait_closed()


async def test_other_requests_stay_strict(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.put("/v1/agent/check/register", {"Name": "job", "TTL": "1h"})
        for target, body in (
            ("/v1/agent/service/register", b'{"Name": "cafe", "ID": "caf\xe9"}'),
            ("/v1/agent/check/register", rb'{"Name": "a\ud83d", "TTL": "1h"}'),
            ("/v1/kv/key?note=" + "x" * 9000, b""),
            (PASS + "a&other=" + "x" * 9000, b""),
            (UPDATE, b'{"Status": "passing\xe9"}'),
            (UPDATE, b'{"Status": "passing", "Status": "warning"}'),
        ):
            assert await send(node, target.encode(), body) == 400, target[:40]
