"""Argument validation in ``lictor chaos run``."""

from __future__ import annotations

from pathlib import Path

import pytest

from cli.main import main


def test_a_report_that_cannot_be_written_is_refused_before_the_run(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "file").write_text("")
    assert main(["chaos", "run", "-out", str(tmp_path / "file" / "out")]) == 1
    assert "Choose another -out" in capsys.readouterr().err
