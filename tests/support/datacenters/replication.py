"""A federation with a primary datacenter, and waits for its replication."""

from __future__ import annotations

import asyncio
import io
import time
from collections.abc import Awaitable, Callable
from contextlib import redirect_stderr, redirect_stdout
from typing import Any

import pytest

from cli.main import main
from tests.support.nodes.federation import Datacenter
from tests.support.promises import PATIENCE_S

PRIMARY_IS_DC1 = 'primary_datacenter = "dc1"'
SETTINGS = dict.fromkeys(("dc1", "dc2", "dc3"), PRIMARY_IS_DC1)
FEDERATION = "/v1/operator/federation"


async def until(condition: Callable[[], Awaitable[Any]]) -> float:
    """Wait for a condition; return how many seconds that took."""
    started_at = time.monotonic()
    async with asyncio.timeout(PATIENCE_S):
        while True:
            polled_at = time.monotonic()
            if await condition():
                return time.monotonic() - started_at
            # The nodes share this process, so leave them most of it.
            await asyncio.sleep(min(max(0.01, 4 * (time.monotonic() - polled_at)), 0.1))


async def reaches(datacenter: Datacenter, state: str, primary: str = "dc1") -> Any:
    """Wait for a state of replication; return the status."""
    status: dict[str, Any] = {}

    async def has_state() -> bool:
        response = await datacenter.request("GET", FEDERATION)
        status.update(response.json()["Replication"] if response.status == 200 else {})
        return (status.get("State"), status.get("PrimaryDatacenter")) == (state, primary)

    try:
        await until(has_state)
    except TimeoutError:
        pytest.fail(f"{datacenter.name} is not {state} with {primary}: {status}")
    return status


async def responds(datacenter: Datacenter, path: str, status: int, **options: Any) -> float:
    async def has_status() -> bool:
        return (await datacenter.request("GET", path, **options)).status == status

    return await until(has_status)


async def lictor(datacenter: Datacenter, command: str, *, fails: bool = False) -> str:
    address = datacenter.config.node("server-1").http_endpoint
    words = [*command.split(), "-http-addr", address, *(["-token", datacenter.token] if datacenter.token else [])]
    with redirect_stdout(io.StringIO()) as output, redirect_stderr(output):
        code = await asyncio.to_thread(main, words)
    assert bool(code) == fails, output.getvalue()
    return output.getvalue()


def defaults(name: str, protocol: str = "http") -> dict[str, str]:
    return {"Kind": "service-defaults", "Name": name, "Protocol": protocol}
