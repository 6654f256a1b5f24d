"""When Lictor stops a command, the programs that the command has started end too."""

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import psutil
import pytest

from cli.api.client import Api
from tests.hosts.cluster import wait_until
from tests.support.nodes.dev_agent import LICTOR, dev_agent
from tests.support.promises import PATIENCE_S

WORK = "sh -c 'echo $$; exec sleep 600'"
SCRIPT = f"{WORK}; echo finished"
DAEMON = f"(env -i setsid {WORK} &)"
STUBBORN = """sh -c 'trap "" TERM; echo $$; exec sleep 600'; echo finished"""


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with dev_agent(tmp_path_factory.mktemp("agent")) as address:
        yield address


@contextmanager
def running(agent: str, words: str, script: str) -> Iterator[tuple[subprocess.Popen[bytes], psutil.Process]]:
    """Yield Lictor's process, and the one whose ID the script prints."""
    command = [*LICTOR, *words.split(), "-http-addr", agent, "--", "sh", "-c", script]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as lictor:
        work = psutil.Process(int(lictor.stdout.readline()))
        try:
            yield lictor, work
        finally:
            with suppress(psutil.NoSuchProcess):
                work.kill()
            with suppress(ProcessLookupError):
                os.killpg(lictor.pid, signal.SIGKILL)


def is_working(process: psutil.Process) -> bool:
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.mark.parametrize("script", [SCRIPT, f"{DAEMON}; sleep 600"], ids=["script", "daemon"])
def test_a_lost_lock_ends_the_whole_job(agent: str, script: str) -> None:
    with running(agent, "lock lost", script) as (lictor, work):
        Api(agent).kv.delete("lost/.lock")
        assert lictor.wait(2 * PATIENCE_S) == 1
        assert not is_working(work)


@pytest.mark.slow
@pytest.mark.parametrize("words", ["lock job", "connect -register -name job", "watch -type key -key absent"])
def test_sigterm_ends_the_program_that_a_script_waits_for(agent: str, words: str) -> None:
    with running(agent, words, SCRIPT) as (lictor, work):
        lictor.terminate()
        assert lictor.wait(2 * PATIENCE_S) in (128 + signal.SIGTERM, -signal.SIGTERM)
        assert not is_working(work)


@pytest.mark.slow
def test_the_lock_is_held_until_a_program_that_ignores_sigterm_is_killed(agent: str) -> None:
    with running(agent, "lock stubborn", STUBBORN) as (lictor, work):
        lictor.terminate()
        wait_until(lambda: not Api(agent).get("/v1/session/list").json())
        assert not is_working(work)


@pytest.mark.slow
def test_a_command_that_ends_by_its_own_choice_may_leave_a_daemon(agent: str) -> None:
    with running(agent, "lock starter", DAEMON) as (lictor, work):
        assert lictor.wait(2 * PATIENCE_S) == 0
        assert is_working(work)


@pytest.mark.slow
def test_a_lock_reaps_the_orphans_of_its_job(agent: str) -> None:
    with running(agent, "lock reaper", f"{DAEMON}; sleep 600") as (lictor, work):
        wait_until(lambda: work.ppid() == lictor.pid)
        work.kill()
        wait_until(lambda: not work.is_running())
        assert lictor.poll() is None
