"""Argument validation in ``lictor chaos run``."""

from pathlib import Path

import pytest

from cli.local.chaos.runner import kinds_for_turn
from cli.main import main


def test_a_report_that_cannot_be_written_is_refused_before_the_run(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "file").write_text("")
    assert main(["chaos", "run", "-out", str(tmp_path / "file" / "out")]) == 1
    assert "Choose another -out" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        ("-faults link", "Use -datacenters 2"),
        ("-datacenters 2 -dir data", "cannot be used with -dir"),
        ("-datacenters 2 -config cluster.toml", "cannot be used with -config"),
        ("-datacenters 0", "-datacenters must be from 1"),
    ],
)
def test_conflicting_datacenter_flags_are_rejected(
    flags: str, error: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["chaos", "run", "-out", str(tmp_path), *flags.split()]) == 2
    assert error in capsys.readouterr().err


def test_services_and_servers_take_turns() -> None:
    assert [kinds_for_turn(("kill", "kill-app"), turn) for turn in range(2)] == [("kill-app",), ("kill",)]
    assert kinds_for_turn(("kill", "pause"), 0) == ("kill", "pause")
