"""``lictor kv`` drops a key's leading slash, unless the HTTP API has stored the key only with it."""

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
        await kv("put", "/new/a", "dropped")
        assert [await kv("get", key) for key in ("/lead", "/new/a")] == ["1\n", "dropped\n"]
        assert await kv("get", "-keys", "/old/") == "/old/a\n"
        assert await kv("get", "-keys", "/") == "/lead\n/old/a\nnew/a\n"
        assert '"/old/a"' in await kv("export", "/old/")
        await kv("delete", "/lead")
        await kv("delete", "-recurse", "/old/")
        await kv("delete", "-recurse", "/new/")
        assert await kv("get", "-keys") == ""


async def test_a_key_with_a_slash_does_not_take_the_place_of_one_without(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with serving(tmp_path) as node:

        async def kv(*words: str, status: int = 0) -> tuple[str, str]:
            assert await asyncio.to_thread(main, ["kv", *words, "-http-addr", node.url]) == status
            return capsys.readouterr()

        await node.put("/v1/kv/%2Fapp%2Fa", 1)
        await kv("put", "/app/a", "mine")
        assert (await kv("get", "/app/a"))[0] == "mine\n"
        assert (await kv("get", "-recurse", "/app/"))[0] == "app/a:mine\n"
        assert (await kv("get", "-keys", "/app/"))[0] == "app/a\n"

        await kv("delete", "-recurse", "/app/", status=1)
        _, refusal = await kv("delete", "/app/a", status=1)
        assert await node.get("/v1/kv/?keys") == ["/app/a", "app/a"]
        await kv(*refusal.split("lictor kv ")[-1].split())
        assert await node.get("/v1/kv/?keys") == ["app/a"]

        await node.put("/v1/kv/%2Fapp%2Fa", 1)
        (row,) = await node.get("/v1/kv/app/a")
        await kv("delete", "-cas", "-modify-index", str(row["ModifyIndex"]), "/app/a")
        assert await node.get("/v1/kv/?keys") == ["/app/a"]
