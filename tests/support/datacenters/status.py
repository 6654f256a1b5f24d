"""What `lictor status` reports and advises in a federation."""

import asyncio
import io
import time
from contextlib import redirect_stderr, redirect_stdout
from typing import Any

from cli.main import main
from raftstate.model.proxy.traffic import CallerCounts, SidecarTraffic
from tests.support.diagnosis.advice import command_name, commands_in
from tests.support.nodes.federation import Datacenter, Federation
from tests.support.promises import PATIENCE_S

PRIMARY_IS_DC1 = 'primary_datacenter = "dc1"'


async def lictor(datacenter: Datacenter, *words: str, code: int = 0) -> str:
    address = datacenter.config.node("server-1").http_endpoint
    with redirect_stdout(io.StringIO()) as output, redirect_stderr(output):
        actual = await asyncio.to_thread(main, [*words, "-http-addr", address])
    assert actual == code, output.getvalue()
    return output.getvalue()


async def problems(datacenter: Datacenter, *causes: str, remedy: str = "") -> list[dict[str, Any]]:
    """Wait until exactly these problems are reported, with this text in their remedies, and return them."""
    deadline = asyncio.get_running_loop().time() + PATIENCE_S
    while True:
        found: list[dict[str, Any]] = (await datacenter.get("/v1/mesh/status"))["Troubles"]
        if tuple(problem["Cause"] for problem in found if remedy in problem["Remedy"]) == causes:
            return found
        assert asyncio.get_running_loop().time() < deadline, found
        await asyncio.sleep(0.05)


def advised(problem: dict[str, Any], command: str) -> list[str]:
    (words,) = (words for words in commands_in(problem["Remedy"]) if command_name(words) == command)
    return words


DENY = {"Intentions": [{"SourceName": "web", "DestinationName": "shop", "Action": "deny"}]}


async def record_calls(fed: Federation, name: str) -> None:
    """Record calls from web to shop, and wait until the datacenter's servers have them."""
    services: Any = fed[name].nodes["server-1"]._services
    traffic = SidecarTraffic(1.0, (CallerCounts("web", calls=2, last_call=time.time()),))
    services.agent.streams.traffic.ledger.record("shop-1", "shop", traffic, 0.0)
    async with asyncio.timeout(PATIENCE_S):
        while not (await fed[name].get("/v1/mesh/seen"))["Pairs"]:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
