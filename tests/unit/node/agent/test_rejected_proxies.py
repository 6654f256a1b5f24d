"""The agent's response to a proxy that is too old."""

import json
from pathlib import Path
from typing import Any

from node.agent.streams.rejected import TOO_OLD
from raftstate.model.proxy.sidecar_headers import (
    PID_HEADER,
    PROXY_HEADERS,
    REPLACED_HEADER,
    STARTING_HEADER,
    SUPPORTED_HEADER,
)
from tests.support.api.http_api import Node, serving
from tests.support.api.sidecar_check import SIDECAR, opened, status
from tests.support.api.sidecar_stream import SERVER_SIDECAR, register
from tests.support.promises import eventually

OLD_HEADERS = {name: value for name, value in PROXY_HEADERS.items() if name != SUPPORTED_HEADER} | {PID_HEADER: "9"}
LINE = {"Version": 1, "Registered": False, "TokenError": TOO_OLD, "Upstreams": []}


async def open_old(node: Node, *flags: str, http_status: int = 200) -> Any:
    path = f"/v1/agent/connect/proxy/{SIDECAR}/stream"
    return await node.stream(path, SERVER_SIDECAR, http_status, **OLD_HEADERS, **dict.fromkeys(flags, "1"))


async def test_a_running_proxy_is_told_to_close_its_calls_and_its_check_says_why(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await register(node)
        (await opened(node)).close()
        await eventually(lambda: status(node)[0] == "critical")
        stream = await open_old(node)
        assert json.loads(await stream.content.readline()) == LINE
        assert status(node) == ("critical", TOO_OLD)
        await opened(node)
        assert status(node)[0] == "passing"


async def test_a_starting_proxy_gets_an_error_and_the_line_if_it_keeps_running(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await register(node)
        await open_old(node, STARTING_HEADER, http_status=400)
        stream = await open_old(node, STARTING_HEADER)
        assert json.loads(await stream.content.readline()) == LINE
        assert SIDECAR not in node.agent.local.services


async def test_a_replaced_proxy_does_not_fail_the_check_of_its_successor(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await register(node)
        await opened(node)
        stream = await open_old(node, REPLACED_HEADER)
        assert json.loads(await stream.content.readline()) == LINE
        assert status(node)[0] == "passing"
