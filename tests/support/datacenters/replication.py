"""A federation with a primary datacenter, and waits for its replication."""

import asyncio
import io
import time
from contextlib import redirect_stderr, redirect_stdout
from typing import Any

from cli.main import main
from tests.support.nodes.federation import Datacenter
from tests.support.promises import eventually

PRIMARY_IS_DC1 = 'primary_datacenter = "dc1"'
SETTINGS = dict.fromkeys(("dc1", "dc2", "dc3"), PRIMARY_IS_DC1)
FEDERATION = "/v1/operator/federation"


async def reaches(datacenter: Datacenter, state: str, primary: str = "dc1") -> Any:
    """Wait for a state of replication; return the status."""
    status: dict[str, Any] = {}

    async def has_state() -> bool:
        response = await datacenter.request("GET", FEDERATION)
        status.update(response.json()["Replication"] if response.status == 200 else {})
        return (status.get("State"), status.get("PrimaryDatacenter")) == (state, primary)

    await eventually(has_state, what=f"{datacenter.name} to be {state} with {primary}", explain=lambda: status)
    return status


async def responds(datacenter: Datacenter, path: str, status: int, **options: Any) -> float:
    async def has_status() -> bool:
        return (await datacenter.request("GET", path, **options)).status == status

    started_at = time.monotonic()
    await eventually(has_status)
    return time.monotonic() - started_at


async def lictor(datacenter: Datacenter, command: str, *, fails: bool = False) -> str:
    address = datacenter.config.node("server-1").http_endpoint
    words = [*command.split(), "-http-addr", address, *(["-token", datacenter.token] if datacenter.token else [])]
    with redirect_stdout(io.StringIO()) as output, redirect_stderr(output):
        code = await asyncio.to_thread(main, words)
    assert bool(code) == fails, output.getvalue()
    return output.getvalue()


def defaults(name: str, protocol: str = "http") -> dict[str, str]:
    return {"Kind": "service-defaults", "Name": name, "Protocol": protocol}
