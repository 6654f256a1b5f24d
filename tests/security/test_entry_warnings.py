"""``PUT /v1/batch/warnings`` reveals nothing that the token may not read."""

import json
from pathlib import Path

from tests.support.api.acl import ROOT, ask, guarded, token_with

GATEWAY = {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "private", "Port": 80}]}


def route(gateway: str, service: str) -> list[dict[str, object]]:
    fields = {"Parents": [{"Name": gateway, "SectionName": "privat"}], "Rules": [{"Services": [{"Name": service}]}]}
    return [{"ConfigEntry": {"Kind": "http-route", "Name": "r", **fields}}]


async def test_warnings_are_limited_to_readable_names(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:

        async def warnings(token: str, gateway: str, service: str) -> list[str]:
            status, text, _ = await ask(node, "PUT", "/v1/batch/warnings", token, json=route(gateway, service))
            assert status == 200, text
            return list(json.loads(text))

        await ask(node, "PUT", "/v1/config", ROOT, json=GATEWAY)
        await ask(node, "PUT", "/v1/agent/service/register", ROOT, json={"Name": "payroll", "Port": 80})
        service, listener = await warnings(ROOT, "edge", "payrol")
        assert "did you mean 'payroll'?" in service
        assert "did you mean 'private'?" in listener

        limited = await token_with(node.backend, 'mesh = "write" service "payrol" { policy = "read" }')
        (found,) = await warnings(limited, "edge", "payrol")
        assert found.endswith("service 'payrol' is not registered")
        for token in ("", limited):
            assert await warnings(token, "edge", "payroll") == await warnings(token, "absent", "absent") == []
