"""`lictor upgrade`: node order, health checks between nodes, and resuming after a failure."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cli.commands import upgrade
from cli.commands.upgrade import Member, upgrade_order
from cli.main import main
from tests.support.fake_agent import FakeAgent, agent

NODES = {"web": "client", "server-1": "server", "server-2": "server", "server-3": "server"}


def version(node: str) -> str:
    return "0.4.0" if Path(f"upgraded.{node}").exists() else "0.1.0"


class Cluster:
    """A cluster as its API shows it; ``server-1`` leads."""

    def __init__(self) -> None:
        self.silent: set[str] = set()
        self.critical: dict[str, str] = {}

    def answer(self, number: int, path: str) -> tuple[int, bytes]:
        return 200, json.dumps(self.found(path.partition("?")[0])).encode()

    def found(self, path: str) -> Any:
        if path == "/v1/agent/members":
            return [
                {"Name": name, "Addr": "10.0.0.1", "Port": 8300, "Status": 4 if name in self.silent else 1,
                 "Tags": {"role": "consul" if role == "server" else "node", "lictor": version(name)}}
                for name, role in NODES.items()
            ]  # fmt: skip
        if path == "/v1/operator/raft/configuration":
            return {"Servers": [{"Node": name, "Leader": name == "server-1"} for name in NODES if name != "web"]}
        if path == "/v1/operator/autopilot/health":
            return {"Healthy": True, "FailureTolerance": 1, "Servers": [{"Name": "server-1", "Healthy": True}]}
        node = path.rpartition("/")[2]
        return [
            {"CheckID": id, "Status": "critical", "Output": "down"} for id, at in self.critical.items() if at == node
        ]


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


@pytest.fixture
def fake(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeAgent]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(upgrade, "POLL_S", 0.0)
    with agent(cluster.answer) as fake:
        yield fake


def run(fake: FakeAgent, *words: str) -> int:
    return main(["upgrade", "-http-addr", fake.address, *words])


def test_servers_are_upgraded_first_with_the_leader_last_among_them() -> None:
    members = [Member(name, "", role, "", name == "server-1") for name, role in NODES.items()]
    assert [one.name for one in upgrade_order(members)] == ["server-2", "server-3", "server-1", "web"]


def test_each_node_gets_the_command_and_a_dry_run_only_shows_it(
    fake: FakeAgent, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    command = 'echo "$NODE $ROLE" >>done'
    assert run(fake, "-dry-run", "--", command) == 0
    assert "server-2" in capsys.readouterr().out
    assert not (tmp_path / "done").exists()
    assert run(fake, "--", command) == 0
    assert (tmp_path / "done").read_text().splitlines() == [
        *("server-2 server", "server-3 server", "server-1 server", "web client"),
    ]
    assert not (tmp_path / upgrade.PROGRESS_FILE).exists()


def test_versions_are_reported_and_a_mix_at_the_end_is_a_warning(
    fake: FakeAgent, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(fake, "--", 'test "$ROLE" = client || touch "upgraded.$NODE"') == 0
    out, err = capsys.readouterr()
    assert out.count("version 0.1.0-0.3.0 -> 0.4.0") == 3
    assert out.count("version still 0.1.0-0.3.0") == 1
    assert "mixed versions: 0.1.0-0.3.0 on web; 0.4.0 on server-1" in err


def test_an_upgrade_stops_at_a_failed_node_and_resumes_there(
    fake: FakeAgent, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    command = 'echo "$NODE" >>done; test "$NODE" != server-3 || test -e mended'
    assert run(fake, "--", command) == 1
    assert "server-3: the command exited with code 1. No further nodes were changed" in capsys.readouterr().err
    assert run(fake, "--", "another command") == 1
    assert "belongs to an upgrade with another command" in capsys.readouterr().err
    (tmp_path / "mended").touch()
    assert run(fake, "--", command) == 0
    assert (tmp_path / "done").read_text().split() == ["server-2", "server-3", "server-3", "server-1", "web"]


def test_nothing_is_upgraded_while_a_node_is_unreachable(
    cluster: Cluster, fake: FakeAgent, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster.silent = {"web"}
    assert run(fake, "--", "touch done.$NODE") == 1
    assert "cannot upgrade server-2 while web is not responding" in capsys.readouterr().err
    assert not list(tmp_path.glob("done.*"))


def test_a_newly_failing_check_stops_the_upgrade(
    cluster: Cluster, fake: FakeAgent, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.critical = {"old": "server-2"}
    answer = cluster.answer

    def after(number: int, path: str) -> tuple[int, bytes]:
        if Path("upgraded").exists():
            cluster.critical["new"] = "server-2"
        return answer(number, path)

    fake.script = after
    assert run(fake, "-within", "10ms", "--", "touch upgraded") == 1
    assert "check new of server-2 is critical: down" in capsys.readouterr().err
