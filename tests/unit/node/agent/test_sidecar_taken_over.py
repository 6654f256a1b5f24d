"""When a new process replaces a sidecar, it takes over the stream and the check's status does not change."""

import json
from pathlib import Path
from typing import Any

from tests.support.api.http_api import Node, serving
from tests.support.api.sidecar_check import ACKNOWLEDGES, SIDECAR, status
from tests.support.api.sidecar_stream import SERVER_SIDECAR, register
from tests.support.promises import eventually

ANSWER = f"/v1/agent/connect/answer/{SIDECAR}"


async def opened(node: Node, pid: str, http_status: int = 200, **headers: str) -> Any:
    said = {f"X-Lictor-{name}": value for name, value in headers.items()}
    said |= {"X-Lictor-Pid": pid, **ACKNOWLEDGES}
    return await node.stream(f"/v1/agent/connect/proxy/{SIDECAR}/stream", SERVER_SIDECAR, http_status, **said)


async def test_the_replaced_process_loses_its_stream_and_keeps_following_updates(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.put("/v1/config", {"Kind": "mesh", "DrainTimeout": "0s"})
        await register(node)
        old = await opened(node, "1")
        seen: list[str] = []
        stop = node.agent.local.listen(lambda _: seen.append(status(node)[0]))
        await opened(node, "3", 409, Replaces="2")
        new = await opened(node, "2", Replaces="1")
        lines = [json.loads(line) for line in (await old.content.read()).splitlines()]
        assert [line for line in lines if line.get("Registered") is False] == []
        await node.put(ANSWER, headers={"X-Lictor-Pid": "1"}, status=404)
        await node.put(ANSWER, headers={"X-Lictor-Pid": "2"})

        follower = await opened(node, "1", Replaced="1")
        assert json.loads(await follower.content.readline())["Registered"] is True
        follower.close()
        stop()
        assert set(seen) <= {"passing"}, "what follows only has no say in the check"
        follower = await opened(node, "1", Replaced="1")

        await node.put(f"/v1/agent/service/deregister/{SIDECAR}?holder=1", status=409)
        assert SIDECAR in node.agent.local.services
        await node.put(f"/v1/agent/service/deregister/{SIDECAR}?holder=2")
        for stream in (new, follower):
            assert json.loads((await stream.content.read()).splitlines()[-1])["Registered"] is False


async def test_a_stopping_sidecar_releases_its_slot_immediately(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await register(node)
        await opened(node, "1")
        await opened(node, "2", 409)
        await node.put(ANSWER, {"Draining": True}, headers={"X-Lictor-Pid": "1"})
        assert status(node)[0] == "critical"
        (await opened(node, "2")).close()


async def test_unapplied_settings_appear_in_the_check(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await register(node)
        stream = await opened(node, "1")
        await node.put(ANSWER, {"Trouble": "port 7001 is taken"}, headers={"X-Lictor-Pid": "1"})
        assert status(node)[0] == "warning"
        assert "port 7001 is taken" in status(node)[1]
        await node.put(ANSWER, headers={"X-Lictor-Pid": "1"})
        assert status(node)[0] == "passing"
        stream.close()
        await eventually(lambda: status(node)[0] == "critical")
