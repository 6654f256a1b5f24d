"""``lictor apply`` and ``lictor config write`` print warnings to stderr, and otherwise behave the same."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from cli.main import main
from tests.support.api.http_api import Node, serving

GATEWAY = {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "web", "Port": 8080}]}
DEFAULTS = {"Kind": "service-defaults", "Name": "shop", "Protocol": "http"}
RULES = [{"Services": [{"Name": "shop"}]}]
ROUTE = {"Kind": "http-route", "Name": "shop", "Parents": [{"Name": "edge"}], "Rules": RULES}
MISSPELLED = ROUTE | {"Parents": [{"Name": "egde"}]}
WARNING = "Warning: http-route 'shop': Parents[0]: api-gateway 'egde' does not exist; did you mean 'edge'?\n"


class Cli:
    def __init__(self, node: Node, file: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self._node, self._file, self._capsys = node, file, capsys

    async def run(self, command: str, document: dict[str, Any]) -> tuple[str, str]:
        self._file.write_text(json.dumps(document))
        assert await asyncio.to_thread(main, [*command.split(), "-http-addr", self._node.url, str(self._file)]) == 0
        printed = self._capsys.readouterr()
        return printed.out, printed.err


@pytest.fixture
async def cli(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> AsyncIterator[Cli]:
    async with serving(tmp_path) as node:
        yield Cli(node, tmp_path / "mesh.json", capsys)


async def test_config_write(cli: Cli) -> None:
    for entry in (GATEWAY, DEFAULTS, ROUTE):
        assert (await cli.run("config write", entry))[1] == ""
    assert await cli.run("config write", MISSPELLED) == ("Config entry written: http-route/shop\n", WARNING)


async def test_apply_counts_the_entries_that_it_creates(cli: Cli) -> None:
    for command in ("apply -dry-run", "apply"):
        assert (await cli.run(command, {"ConfigEntries": [ROUTE, GATEWAY, DEFAULTS]}))[1] == ""


async def test_apply_warns_until_the_file_is_fixed(cli: Cli) -> None:
    for command in ("apply -dry-run", "apply -json", "apply"):
        out, err = await cli.run(command, {"ConfigEntries": [MISSPELLED, GATEWAY, DEFAULTS]})
        assert ("Warning" in out, err) == (False, WARNING)


async def test_apply_checks_intentions(cli: Cli) -> None:
    permissions = [{"Action": action, "HTTP": {"PathPrefix": "/"}} for action in ("allow", "deny")]
    sources = [{"Name": "web", "Permissions": permissions}]
    entry = {
        "Kind": "service-intentions",
        "Name": "shop",
        "Sources": sources,
        "JWT": {"Providers": [{"Name": "sso"}]},
    }
    _, err = await cli.run("apply", {"ConfigEntries": [DEFAULTS, entry]})
    assert "intention web => shop: Permissions[1]: can never match" in err
    assert "jwt-provider 'sso' does not exist" in err
