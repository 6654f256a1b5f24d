"""A write warns of a subset that will have no instances."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from cli.main import main
from tests.support.api.http_api import serving

GATEWAY = {"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "db"}]}


def resolver(expression: str) -> dict[str, Any]:
    return {"Kind": "service-resolver", "Name": "db", "Subsets": {"v1": {"Filter": expression}}}


VALID = resolver("Service.Meta.version == v1")


@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        ([VALID], ""),
        ([resolver('not (Checks.Status == "warning") and "v1" in Service.Tags')], ""),
        ([resolver("Service.Tags == canary")], "subset 'v1' may select no instance: Invalid match operator"),
        ([resolver("Service.Port == http")], "expected a number"),
        ([resolver("Service.Meat.version == v1")], 'Selector "Service.Meat" is not valid'),
        ([GATEWAY, VALID], "behind the terminating gateway egress"),
        ([VALID, GATEWAY], "behind the terminating gateway egress"),
        ([resolver(""), GATEWAY], ""),
    ],
)
async def test_the_last_write_warns(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], entries: list[dict[str, Any]], expected: str
) -> None:
    async with serving(tmp_path) as node:
        for entry in entries:
            capsys.readouterr()
            (file := tmp_path / "entry.json").write_text(json.dumps(entry))
            assert await asyncio.to_thread(main, ["config", "write", str(file), "-http-addr", node.url]) == 0
    warning = capsys.readouterr().err
    assert expected in warning
    assert bool(warning) == bool(expected)
