"""What a new user sees first."""

import sys

import pytest

from cli import main as entry
from cli.commands.local.chaos import _possible_faults
from cli.terminal.flags import Args


def test_without_arguments_the_help_fits_one_screen(capsys):
    assert entry.main([]) == 2
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) < 24
    assert max(map(len, lines)) <= 80
    entry.main(["-help"])
    assert "force-leave" in capsys.readouterr().out


def test_another_system_is_rejected_before_anything_starts(capsys, monkeypatch, tmp_path):
    entry.load("cluster")
    monkeypatch.setattr(sys, "platform", "darwin")
    assert entry.main(["cluster", "up", "-dir", str(tmp_path)]) == 1
    assert "WSL" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("platform", "text"), [("darwin", "needs Linux"), ("linux", "a bug")])
def test_a_missing_function_is_a_bug_only_on_linux(capsys, monkeypatch, platform, text):
    monkeypatch.delenv(entry.TRACEBACK, raising=False)
    monkeypatch.setattr(entry, "load_for", lambda word, argv: sys.epoll)
    monkeypatch.setattr(sys, "platform", platform)
    assert entry.main(["members"]) == 1
    assert text in capsys.readouterr().err


def test_a_chaos_run_does_not_partition_a_single_node(capsys, monkeypatch, tmp_path):
    assert _possible_faults(Args({}, [], []), ("kill", "one-way"), 1) == ("kill",)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "one.toml").write_text('[nodes.one]\nrole = "server"')
    assert entry.main(["chaos", "run", "-config", "one.toml", "-faults", "partition"]) == 2
    assert "at least two nodes" in capsys.readouterr().err
