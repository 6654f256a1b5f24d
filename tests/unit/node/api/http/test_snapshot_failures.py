"""A failed snapshot transfer names its datacenter, and a failed restore reports its outcome."""

import asyncio
import logging
from collections.abc import AsyncIterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from node.errors import NodeError, NoLeader, Refused, UnknownOutcome, Unreachable
from tests.support.api.http_api import serving
from tests.support.promises import eventually


@pytest.mark.parametrize(
    ("error", "is_sent", "outcome", "text"),
    [
        (Unreachable("broke"), False, "not-applied", "transfer to datacenter dc1 failed: broke"),
        (Unreachable("broke"), True, "unknown", "in datacenter dc1 is unknown: broke"),
        (UnknownOutcome("no quorum"), True, "unknown", "is unknown: no quorum"),
        (NoLeader(), True, "not-applied", "none was reached in time"),
    ],
)
async def test_outcome(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: NodeError, is_sent: bool, outcome: str, text: str
) -> None:
    async def restore(chunks: AsyncIterator[bytes], *, foreign: bool) -> None:
        async for _ in chunks:
            if not is_sent:
                break
        raise error

    async with serving(tmp_path) as node:
        monkeypatch.setattr(node.backend, "snapshot_restore", restore)
        async with node.http.get(node.url + "/v1/snapshot") as response:
            saved = await response.read()
        async with node.http.put(node.url + "/v1/snapshot", data=saved) as response:
            assert response.headers["X-Lictor-Outcome"] == outcome
            assert (await response.text()).strip().endswith(text)


async def test_the_overall_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def save(*, stale: bool) -> AsyncIterator[bytes]:
        await asyncio.Event().wait()
        yield b""

    monkeypatch.setattr("node.api.http.endpoints.snapshot.TRANSFER_LIMIT_S", 0.06)
    async with serving(tmp_path) as node:
        monkeypatch.setattr(node.backend, "snapshot_save", save)
        async with node.http.get(node.url + "/v1/snapshot") as response:
            assert "from datacenter dc1 failed: it exceeded the limit" in await response.text()


async def test_an_abandoned_upload_logs_one_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    started = asyncio.Event()

    async def restore(chunks: AsyncIterator[bytes], *, foreign: bool) -> None:
        started.set()
        await anext(chunks)

    caplog.set_level(logging.DEBUG)
    async with serving(tmp_path) as node:
        monkeypatch.setattr(node.backend, "snapshot_restore", restore)
        url = urlsplit(node.url)
        _, writer = await asyncio.open_connection(url.hostname, url.port)
        writer.write(b"PUT /v1/snapshot HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n")
        await started.wait()
        writer.close()
        await eventually(lambda: "disconnected during the upload" in caplog.text)
    assert not any(record.exc_info for record in caplog.records)


async def test_only_a_stale_snapshot_skips_the_leaders_check_of_its_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def authorize(*_: object) -> None:
        raise Refused("Permission denied", http_status=403)

    monkeypatch.setattr("node.api.http.endpoints.snapshot._authorize_at_leader", authorize)
    async with serving(tmp_path) as node:
        for query, status in (("", 403), ("?stale", 200)):
            async with node.http.get(f"{node.url}/v1/snapshot{query}") as response:
                await response.read()
                assert response.status == status
