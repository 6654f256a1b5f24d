"""The commands refuse a denial with a star that the stored intention lacks. The API and an undo only warn."""

import asyncio
import json
import re
from pathlib import Path
from typing import Any

import pytest

from cli.main import main
from raftstate.model.values.input_warnings import WARNING_HEADER
from tests.support.api.http_api import serving
from tests.support.nodes.federation import federation

HTTP = {"Kind": "service-defaults", "Name": "api", "Protocol": "http"}
EXACT = "/v1/connect/intentions/exact?source=web&destination=api"


def denials(*paths: str, field: str = "PathPrefix") -> list[dict[str, Any]]:
    return [{"Action": "deny", "HTTP": {field: path}} for path in paths]


def entry(permissions: list[Any]) -> dict[str, Any]:
    return {"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "web", "Permissions": permissions}]}


def section(permissions: list[Any]) -> dict[str, Any]:
    return {"Intentions": [{"Source": "web", "Destination": "api", "Permissions": permissions}]}


def single(permissions: list[Any]) -> dict[str, Any]:
    return {"SourceName": "web", "DestinationName": "api", "Permissions": permissions}


@pytest.mark.parametrize(
    ("command", "document"),
    [("apply", entry), ("apply", section), ("config write", entry), ("intentions create -replace -file", single)],
)
async def test_a_command_refuses_only_a_new_star_in_a_denial(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], command: str, document: Any
) -> None:
    file = tmp_path / "rules.json"
    async with serving(tmp_path) as node:
        await node.put("/v1/config", HTTP)

        async def run(permissions: list[Any]) -> tuple[int, str]:
            file.write_text(json.dumps(document(permissions)))
            code = await asyncio.to_thread(main, [*command.split(), f"-http-addr={node.url}", str(file)])
            return code, capsys.readouterr().err

        for spelling in "PathPrefix", "path_prefix":
            code, errors = await run(denials("/admin/*", field=spelling))
            assert (code, "Error: intention 'web => api': a denial would not" in errors) == (1, True), errors
        assert await node.get("/v1/connect/intentions") == []
        code, errors = await run(denials(r"/admin/\*", field="PathRegex"))
        assert (code, "Warning" in errors) == (0, False), errors
        code, errors = await run([{"Action": "allow", "HTTP": {"PathPrefix": "/admin/*"}}])
        assert (code, errors.count("use the prefix '/admin/'")) == (0, 1), errors
        assert (await run(denials("/admin/*")))[0] == 1, "the stored star is in an allow"

        async with node.http.put(node.url + EXACT, json={"Permissions": denials("/admin/*")}) as response:
            assert (response.status, "use the prefix '/admin/'" in response.headers[WARNING_HEADER]) == (200, True)
        assert (await run(denials("/secret/", "/admin/*")))[0] == 0
        assert (await run(denials("/secret/*", "/admin/*")))[0] == 1


async def test_the_api_refuses_on_request(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.put("/v1/config", HTTP)
        await node.put(EXACT, {"Permissions": denials("/admin/*")})
        by_id = f"/v1/connect/intentions/{(await node.get(EXACT))['ID']}"
        for path, document in (by_id, single), ("/v1/config", entry):
            for paths, status in (("/a/", "/admin/*"), 200), (("/a/*", "/admin/*"), 400):
                async with node.http.put(
                    f"{node.url}{path}?refuse-stars", json=document(denials(*paths))
                ) as response:
                    assert response.status == status, await response.text()


async def test_an_undo_restores_a_star_and_warns(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with federation(tmp_path, datacenters=1) as fed:
        dc = fed["dc1"]
        address = f"-http-addr={dc.config.node('server-1').http_endpoint}"
        await dc.put(EXACT, {"Permissions": denials("/admin/*")})
        assert await asyncio.to_thread(main, ["intentions", "delete", address, "web", "api"]) == 0
        (write,) = re.findall(r"lictor undo (\S+)", capsys.readouterr().err)
        assert await asyncio.to_thread(main, ["undo", address, write]) == 0
        assert "use the prefix '/admin/'" in capsys.readouterr().err
        assert (await dc.get(EXACT))["Permissions"][0]["HTTP"]["PathPrefix"] == "/admin/*"
