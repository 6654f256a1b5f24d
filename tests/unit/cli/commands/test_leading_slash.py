"""``lictor kv`` drops a key's leading slash, unless the HTTP API has stored the key with it."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from cli.main import main
from tests.support.api.http_api import serving


async def test_a_key_that_is_stored_with_a_slash_can_be_read_and_deleted(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with serving(tmp_path) as node:

        async def kv(*words: str) -> str:
            assert await asyncio.to_thread(main, ["kv", *words, "-http-addr", node.url]) == 0
            return capsys.readouterr().out

        for key in ("%2Flead", "%2Fold%2Fa"):
            await node.put(f"/v1/kv/{key}", 1)
        for key in ("/lead", "/new/a"):
            await kv("put", key, "dropped")
        assert [await kv("get", key) for key in ("/lead", "lead", "/new/a")] == ["1\n", "dropped\n", "dropped\n"]
        assert await kv("get", "-keys", "/old/") == "/old/a\n"
        assert await kv("get", "-keys", "/") == "/lead\n/old/a\nlead\nnew/a\n"
        await kv("delete", "/lead")
        await kv("delete", "-recurse", "/old/")
        await kv("delete", "-recurse", "/new/")
        assert await node.get("/v1/kv/?keys") == ["lead"]
