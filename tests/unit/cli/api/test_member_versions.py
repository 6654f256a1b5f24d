"""``lictor members`` and ``lictor check`` on clusters with mixed versions."""

import json
from typing import Any

import pytest

from cli.api.member_versions import mixed_versions
from cli.commands.check import cluster
from cli.commands.check.finding import OK, WARNING
from cli.main import main
from tests.support.api.fake_agent import agent


def member(name: str, version: str | None, status: int = 1) -> dict[str, Any]:
    tags = {"lictor": version} if version else {}
    return {"Name": name, "Addr": "10.0.0.1", "Port": 8301, "Status": status, "Tags": tags}


def test_members_lists_versions_and_warns_of_a_mix(capsys: pytest.CaptureFixture[str]) -> None:
    rows = [member("a", "0.14.0"), member("b", "0.13.0"), member("c", None)]
    with agent(lambda number, path: (200, json.dumps(rows).encode())) as fake:
        assert main(["members", "-http-addr", fake.address]) == 0
        out, err = capsys.readouterr()
        assert [line.split()[-1] for line in out.splitlines()] == ["Version", "0.14.0", "0.13.0", "unknown"]
        assert "mixed versions: 0.13.0 on b; 0.14.0 on a; unknown on c" in err
        del rows[1:]
        assert main(["members", "-http-addr", fake.address]) == 0
        assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("rows", "status", "text"),
    [
        ([member("a", "0.14.0"), member("b", "0.13.0")], WARNING, "0.13.0 on b; 0.14.0 on a"),
        ([member("a", None), member("b", None)], WARNING, "no agent reports its version"),
        ([member("a", "0.14.0"), member("failed", "0.13.0", status=4)], OK, "all agents run 0.14.0"),
    ],
)
def test_check_reports_versions(rows: list[dict[str, Any]], status: str, text: str) -> None:
    *_, finding = cluster.members(rows)
    assert finding.status == status
    assert text in finding.text


def test_versions_are_ordered_by_their_numbers() -> None:
    assert mixed_versions([member("a", "0.10.0"), member("b", "0.9.0")]).endswith("0.9.0 on b; 0.10.0 on a")
