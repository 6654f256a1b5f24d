"""A command is stopped together with its descendants."""

import subprocess
from pathlib import Path

import psutil
import pytest

from node.host.process_tree import ProcessTree, run_with_timeout


def test_members_that_ignore_sigterm_or_are_suspended_end_too() -> None:
    script = """sh -c 'trap "" TERM; echo $$; exec sleep 600' & sh -c 'echo $$; kill -STOP $$'; sleep 600"""
    with subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE) as shell:
        programs = {int(shell.stdout.readline()) for _ in range(2)}
        tree = ProcessTree(shell.pid)
        assert {member.pid for member in tree.refresh()} == {shell.pid, *programs}
        assert tree.end(kill_after_s=0.05) == []
        assert shell.stdout.read() == b""  # no process has the pipe any more


def test_a_timeout_ends_the_program_of_a_script(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    pid_file = tmp_path / "pid"
    wait = subprocess.Popen.wait

    def time_out_once_started(process: subprocess.Popen[bytes], timeout: float | None = None) -> int:
        if timeout is not None:
            process.stdout.readline()
        return wait(process, timeout)

    monkeypatch.setattr(subprocess.Popen, "wait", time_out_once_started)
    script = "sh -c 'echo $$ >pid; echo started; exec sleep 600'; echo finished"
    with pytest.raises(subprocess.TimeoutExpired):
        run_with_timeout(["sh", "-c", script], 0.01, cwd=tmp_path, stdout=subprocess.PIPE)
    running = {item.pid for item in psutil.process_iter(["status"]) if item.info["status"] != psutil.STATUS_ZOMBIE}
    assert int(pid_file.read_text()) not in running


def test_a_command_that_ends_in_time_has_its_own_status() -> None:
    assert run_with_timeout(["sh", "-c", "exit 7"], 600) == 7
