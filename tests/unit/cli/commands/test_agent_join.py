"""``lictor agent -join``: flags that contradict each other, and a host that has already joined."""

from pathlib import Path
from typing import Any

import pytest

from cli.commands.agent.command import run
from cli.errors import UsageError
from cli.terminal.flags import Args
from node.errors import NodeError


@pytest.mark.parametrize(
    ("given", "text"),
    [
        ({"config": ["a.toml"], "token-file": "t", "node": "n"}, "-token-file cannot be used here: a.toml decides"),
        ({"config": ["a.toml"]}, "-node is missing"),
        ({"config": ["a.toml"], "node": "n", "data-dir": "d"}, "-data-dir cannot be used here"),
        ({"join": ["10.0.0.1"], "token-file": "t", "node": "n"}, "-join must be a server's HOST:PORT"),
        ({"join": ["a:1", "b"], "token-file": "t", "node": "n"}, "-join must be a server's HOST:PORT"),
    ],
)
def test_conflicting_flags_are_rejected(tmp_path: Path, given: dict[str, Any], text: str) -> None:
    with pytest.raises(UsageError, match=text):
        run(Args({"data-dir": str(tmp_path)} | given if "join" in given and "config" not in given else given, [], []))


def test_a_host_without_a_token_or_secret_gets_both_join_options(tmp_path: Path) -> None:
    with pytest.raises(NodeError, match=r"encrypt: is missing.*lictor keygen.*-token-file FILE"):
        run(Args({"join": ["10.0.0.1:8300"], "node": "n", "data-dir": str(tmp_path)}, [], []))


def test_a_file_without_a_token_is_refused_before_anything_is_sent(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text("something else")
    given = {"join": ["127.0.0.1:1"], "token-file": str(file), "node": "n", "data-dir": str(tmp_path)}
    with pytest.raises(NodeError, match="this is not a join token"):
        run(Args(given, [], []))


def test_ports_are_not_ignored_on_a_host_that_has_joined(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "cluster.toml").write_text('[nodes.n]\nrole = "server"\nhttp_port = 9\n')
    monkeypatch.setattr("cli.commands.agent.cluster_file.run_agent", lambda files, _: files.local.node.http_port)
    assert run(Args({"join": ["127.0.0.1:1"], "data-dir": str(tmp_path), "http-port": 1, "node": "n"}, [], [])) == 1
