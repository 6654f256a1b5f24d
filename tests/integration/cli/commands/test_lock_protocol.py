"""A failed attempt to acquire a lock leaves the existing keys unchanged."""

import asyncio
import json
import sys
from pathlib import Path

from cli.commands.kv.lock_protocol import SEMAPHORE_FLAGS
from tests.support.api.http_api import Node, serving


async def locked(node: Node, *words: str) -> tuple[int, str]:
    """Run ``lictor lock`` in a process of its own, as it handles signals; return its exit code and what it said."""
    command = (sys.executable, "-P", "-m", "cli", "lock", *words, "-http-addr", node.url, "--", "true")
    process = await asyncio.create_subprocess_exec(*command, stderr=asyncio.subprocess.PIPE)
    said = (await process.communicate())[1].decode()
    assert process.returncode is not None
    return process.returncode, said


async def test_a_rejected_lock_leaves_an_unrelated_key_unchanged(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        assert await node.put("/v1/kv/mine/.lock", "somebody's value") == "true"
        for flags in ((), ("-n", "2")):
            code, said = await locked(node, "mine", *flags)
            assert (code, "in use for something else" in said) == (1, True), said
        assert await node.get("/v1/kv/mine/?keys") == ["mine/.lock"]


async def test_a_semaphore_survives_incompatible_clients(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        session = json.loads(await node.put("/v1/session/create", {"TTL": "20s"}))["ID"]
        state = {"Limit": 2, "Holders": {session: True}}
        assert await node.put(f"/v1/kv/jobs/{session}?acquire={session}&flags={SEMAPHORE_FLAGS}") == "true"
        assert await node.put(f"/v1/kv/jobs/.lock?flags={SEMAPHORE_FLAGS}", state) == "true"
        for flags, why in (((), "something else"), (("-n", "3"), "has a limit of 2 holders")):
            code, said = await locked(node, "jobs", *flags)
            assert (code, why in said) == (1, True), said
        assert await node.get("/v1/kv/jobs/?keys") == ["jobs/.lock", f"jobs/{session}"]
        assert [row["ID"] for row in await node.get("/v1/session/list")] == [session]
        assert await locked(node, "jobs", "-n", "2") == (0, "")
