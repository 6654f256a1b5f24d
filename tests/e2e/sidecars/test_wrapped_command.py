"""A command that Lictor wraps has its own standard streams, signals and exit status."""

import asyncio
import os
import pty
import re
import select
import signal
import subprocess
import sys
import termios
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from cli.api.client import Api
from node.processes.sidecar.app_process import wait_for_exit
from tests.hosts.cluster import wait_until
from tests.support.nodes.dev_agent import LICTOR, dev_agent
from tests.support.promises import PATIENCE_S

pytestmark = pytest.mark.slow

APP = """
import os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
os.write(1, sys.stdin.buffer.readline())
while (number := signal.sigwait(signal.valid_signals())) != signal.SIGRTMAX - 1:
    os.write(1, b"%d\\n" % number)
sys.exit(7)
"""
"""Prints a line of its input, and then each signal."""
END, MARKER = signal.SIGRTMAX - 1, signal.SIGRTMAX
NAMES = "USR1 QUIT HUP INT WINCH TTIN TTOU TSTP CONT ALRM URG PWR RTMIN"
SIGNALS = [signal.Signals[f"SIG{name}"] for name in NAMES.split()]
ON_TERMINAL = (
    "import fcntl, os, sys, termios; fcntl.ioctl(0, termios.TIOCSCTTY, 0); os.execv(sys.argv[1], sys.argv[1:])"
)


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with dev_agent(tmp_path_factory.mktemp("agent")) as address:
        yield address


class Wrapper:
    """Lictor around `APP`, with a terminal as its standard input."""

    def __init__(self, process: subprocess.Popen[bytes], terminal: int) -> None:
        self.process, self.terminal = process, terminal

    def line(self) -> bytes:
        assert self.process.stdout is not None
        assert select.select([self.process.stdout], [], [], 2 * PATIENCE_S)[0]
        return self.process.stdout.readline()

    def got_once(self, *numbers: int) -> None:
        """A duplicate would arrive before the marker, which is forwarded later and has the lowest priority."""
        assert [int(self.line()) for _ in numbers] == list(numbers)
        self.process.send_signal(MARKER)
        assert int(self.line()) == MARKER

    def check_signals(self, numbers: list[signal.Signals]) -> None:
        for number in numbers:
            for send in (os.kill, os.killpg):
                send(self.process.pid, number)
                self.got_once(number)
        for _ in range(3):
            self.process.send_signal(signal.SIGRTMIN)
        self.got_once(*[signal.SIGRTMIN] * 3)
        for key, number in ((b"\x03", signal.SIGINT), (b"\x1c", signal.SIGQUIT)):
            os.write(self.terminal, key)
            self.got_once(number)
        rows, columns = termios.tcgetwinsize(self.terminal)
        termios.tcsetwinsize(self.terminal, (rows + 1, columns))
        self.got_once(signal.SIGWINCH)

    def end(self) -> int:
        self.process.send_signal(END)
        assert self.line() == b""
        return self.process.wait(PATIENCE_S)


@contextmanager
def wrapped(
    agent: str, log: Path, *words: str, app: tuple[str, ...] = (sys.executable, "-c", APP)
) -> Iterator[Wrapper]:
    terminal, stdin = pty.openpty()
    command = [
        sys.executable,
        "-c",
        ON_TERMINAL,
        *LICTOR,
        *words,
        "-http-addr",
        agent,
        "--",
        *app,
    ]
    environment = {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"}
    with (
        log.open("wb") as errors,
        subprocess.Popen(
            command, stdin=stdin, stdout=subprocess.PIPE, stderr=errors, env=environment, bufsize=0,
            start_new_session=True,
        ) as process,
    ):  # fmt: skip
        try:
            os.write(terminal, b"input\n")
            yield Wrapper(process, terminal)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            os.close(terminal)
            os.close(stdin)
            print(log.read_text())


def test_a_sidecars_app_before_and_after_a_reload(agent: str, tmp_path: Path) -> None:
    log = tmp_path / "log"
    with wrapped(agent, log, "connect", "-register", "-name", "job", "-workers", "2") as sidecar:
        assert sidecar.line() == b"input\n"
        children = psutil.Process(sidecar.process.pid).children()
        sidecar.check_signals([*SIGNALS, signal.SIGTERM])
        assert all(child.is_running() and child.status() != psutil.STATUS_ZOMBIE for child in children)
        assert "is ready" in log.read_text()

        for reloads in (1, 2):  # the second one shows that the new process has survived the signals
            sidecar.process.send_signal(signal.SIGUSR2)
            wait_until(lambda reloads=reloads: log.read_text().count("is the sidecar now") == reloads)  # type: ignore[misc]
            sidecar.check_signals(SIGNALS)
        assert sidecar.end() == 7


def test_a_command_under_a_lock(agent: str, tmp_path: Path) -> None:
    with wrapped(agent, tmp_path / "log", "lock", "job") as lock:
        assert lock.line() == b"input\n"
        lock.check_signals([*SIGNALS, signal.SIGTERM, signal.SIGUSR2])
        assert lock.end() == 7
    assert Api(agent).get("/v1/session/list").json() == []


def test_a_watchs_handler(agent: str, tmp_path: Path) -> None:
    with wrapped(agent, tmp_path / "log", "watch", "-type", "key", "-key", "absent") as watch:
        assert watch.line() == b"null\n"
        for number in (signal.SIGUSR1, signal.SIGTERM):
            watch.process.send_signal(number)
            watch.got_once(number)
        assert watch.end() == -signal.SIGTERM


def test_ctrl_z_suspends_the_whole_job_and_ignored_signals_stay_ignored(agent: str) -> None:
    script = "grep SigIgn /proc/self/status; exec cat"
    command = [
        "sh",
        "-c",
        'trap "" USR1; exec "$@"',
        "sh",
        *LICTOR,
        "lock",
        "-http-addr",
        agent,
        "z",
        "sh",
        "-c",
        script,
    ]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, process_group=0) as job:
        assert job.stdout is not None
        try:
            assert int(job.stdout.readline().split()[1], 16) >> (signal.SIGUSR1 - 1) & 1
            os.killpg(job.pid, signal.SIGTSTP)
            wait_until(lambda: psutil.Process(job.pid).status() == psutil.STATUS_STOPPED)
        finally:
            os.killpg(job.pid, signal.SIGCONT)
        assert job.communicate(b"resumed", PATIENCE_S)[0] == b"resumed"


@pytest.mark.slow
@pytest.mark.parametrize("words", ["connect -register -name heir", "lock heir"])
def test_a_command_inherits_ignored_signals_and_descriptors_but_no_stored_socket(agent: str, words: str) -> None:
    caller = 'trap "" HUP INT; export LISTEN_PID=$$ LISTEN_FDS=1; exec "$@" 3</dev/null 7<&0'
    script = "kill -HUP $$ $PPID; cat <&7; ls /proc/$$/fd; exit 7"
    command = ["sh", "-c", caller, "sh", *LICTOR, *words.split(), "-http-addr", agent, "--", "sh", "-c", script]
    result = subprocess.run(command, input=b"input\n", stdout=subprocess.PIPE, timeout=2 * PATIENCE_S, check=False)
    assert (result.returncode, result.stdout.split()) == (7, [b"input", b"0", b"1", b"2", b"7"])


@pytest.mark.slow
@pytest.mark.parametrize("words", ["connect -register -name job", "lock job"])
def test_sigint_stops_a_background_job_of_a_script(agent: str, words: str) -> None:
    command = [*LICTOR, *words.split(), "-http-addr", agent, "--", "sh", "-c", "kill -INT $PPID; exec sleep 600"]
    result = subprocess.run(["sh", "-c", '"$@" & wait $!', "sh", *command], timeout=2 * PATIENCE_S, check=False)
    assert result.returncode == 130


@pytest.mark.parametrize("is_reloaded", [False, True])
def test_a_command_and_its_children_die_with_their_sidecar(agent: str, tmp_path: Path, is_reloaded: bool) -> None:
    """They would otherwise reach the upstreams of the next sidecar that gets those ports."""
    log = tmp_path / "log"
    script = ("sh", "-c", "trap '' TERM HUP; sleep 600 & echo $$ $!; wait")
    with wrapped(agent, log, "connect", "-register", "-name", f"killed-{is_reloaded:d}", app=script) as sidecar:
        processes = [psutil.Process(int(pid)) for pid in sidecar.line().split()]
        pid = sidecar.process.pid
        if is_reloaded:
            wait_until(lambda: "is ready" in log.read_text())
            sidecar.process.send_signal(signal.SIGUSR2)
            pid = int(wait_until(lambda: re.search(r"(\d+) is the sidecar now", log.read_text()))[1])
        os.kill(pid, signal.SIGKILL)
        asyncio.run(asyncio.wait_for(wait_for_exit(processes), PATIENCE_S))


def test_stopping_the_replacement_lets_the_command_shut_down(agent: str, tmp_path: Path) -> None:
    log = tmp_path / "log"
    script = ("sh", "-c", "trap 'exit 0' TERM; echo started; sleep 600 & wait; exit 0")
    with wrapped(agent, log, "connect", "-register", "-name", "stopped-later", app=script) as sidecar:
        sidecar.line()
        wait_until(lambda: "is ready" in log.read_text())
        sidecar.process.send_signal(signal.SIGUSR2)
        pid = int(wait_until(lambda: re.search(r"(\d+) is the sidecar now", log.read_text()))[1])
        os.kill(pid, signal.SIGTERM)
        assert sidecar.process.wait(2 * PATIENCE_S) == 0
