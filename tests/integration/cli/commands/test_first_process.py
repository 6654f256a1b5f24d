"""Commands that run until they are stopped, as the first process of a container."""

import signal
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from cli.local.cluster.layout import Layout, Plan, write_plan
from tests.support.api.fake_agent import LICTOR_VERSION, agent
from tests.support.nodes.agent_process import LICTOR
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.root
WATCH = ("watch", "-type", "key", "-key", "color")


@contextmanager
def as_pid_1(*words: str, responses: int = 0) -> Iterator[tuple[subprocess.Popen[bytes], psutil.Process]]:
    """Run a command against an agent that leaves requests open after the first ``responses``."""
    ended = threading.Event()

    def reply(number: int, path: str):
        if len(fake.requests) > responses:
            ended.wait()
        return 404, b"", {"X-Consul-Index": "1"}

    with agent(reply, LICTOR_VERSION) as fake:
        container = ["unshare", "--pid", "--mount-proc", "--kill-child", "env", f"LICTOR_HTTP_ADDR={fake.address}"]
        with subprocess.Popen([*container, *LICTOR, *words]) as process:
            try:
                wait_until(lambda: fake.requests)
                yield process, psutil.Process(process.pid).children()[0]
            finally:
                ended.set()
                process.kill()


@pytest.mark.parametrize("words", [("monitor",), ("logs", "-follow"), (*WATCH, "true")], ids=lambda words: words[0])
def test_sigterm_stops_it(words: tuple[str, ...]) -> None:
    with as_pid_1(*words) as (container, command):
        command.terminate()
        assert container.wait(PATIENCE_S) == 128 + signal.SIGTERM


@pytest.mark.parametrize("words", [("logs", "-f", "server-1"), ("status", "-watch")], ids=lambda words: words[0])
def test_sigterm_stops_a_command_that_follows_a_local_cluster(tmp_path: Path, words: tuple[str, ...]) -> None:
    write_plan(Layout(tmp_path), Plan(1, 0))
    command = ["unshare", "--pid", "--mount-proc", "--kill-child", *LICTOR, "cluster", *words, "-dir", str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as container:
        try:
            assert container.stdout is not None
            assert container.stdout.readline()
            psutil.Process(container.pid).children()[0].terminate()
            assert container.wait(PATIENCE_S) == 128 + signal.SIGTERM
        finally:
            container.kill()


def test_a_watch_waits_for_its_running_handler(tmp_path: Path) -> None:
    handler = f"cd {tmp_path}; trap 'sleep 0.2; touch ended; exit' TERM; touch started; while :; do sleep 0.1; done"
    with as_pid_1(*WATCH, handler, responses=1) as (container, command):
        wait_until((tmp_path / "started").exists)
        command.terminate()
        assert container.wait(PATIENCE_S) == 128 + signal.SIGTERM
    assert (tmp_path / "ended").exists()
