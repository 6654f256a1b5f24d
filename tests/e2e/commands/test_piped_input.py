"""Input files can be pipes, even those that a command reads twice or passes on to the process that replaces it."""

import os
import shlex
import signal
import subprocess
from contextlib import suppress

import pytest

from cli.api.client import Api
from tests.hosts.cluster import wait_until
from tests.support.nodes.cluster import make_config
from tests.support.nodes.dev_agent import LICTOR, dev_agent
from tests.support.promises import PATIENCE_S

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def agent(tmp_path_factory):
    with dev_agent(tmp_path_factory.mktemp("agent")) as address:
        Api(address, wait_s=PATIENCE_S).put("/v1/kv/up")
        yield address


def in_shell(script, agent):
    prelude = f'export LICTOR_HTTP_ADDR={agent}; lictor() {{ {shlex.join(LICTOR)} "$@"; }}'
    return ["bash", "-c", f"{prelude}\n{script}"]


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("""lictor apply -f <(echo 'Intentions { Source = "a" Destination = "b" Action = "allow" }')""", "a => b"),
        ("""lictor services register <(echo 'service { name = "piped" }')""", "Registered service: piped"),
        ("lictor agent -config <(echo 'no_such_key = true')", "data_dir"),
        ("lictor validate <(cat cluster.toml)", "valid"),
        ("lictor check -config <(cat cluster.toml)", "which of server-1 is this host"),
        ("lictor snapshot agent -interval 0 -token-file <(echo secret) && echo succeeded", "succeeded"),
        ("lictor snapshot save s && lictor snapshot restore <(cat s)", "Restored snapshot"),
        ("lictor snapshot save s && lictor import -from <(cat s)", "is a snapshot of Lictor"),
        ("lictor config write <(yes)", "more than 16 MiB"),
    ],
)
def test_a_command_reads_a_pipe(script, expected, agent, tmp_path):
    make_config(tmp_path, 1, 0)
    done = subprocess.run(
        in_shell(script, agent), cwd=tmp_path, capture_output=True, text=True, timeout=3 * PATIENCE_S, check=False
    )
    assert expected in done.stdout + done.stderr


def test_a_sidecar_starts_and_reloads_with_pipes(agent, tmp_path):
    pipes = """-proxy <(echo '{"services": [{"name": "api", "port": 8080}]}') -token-file <(echo secret)"""
    command = in_shell(f"exec {shlex.join(LICTOR)} connect -register -name api {pipes} -- sleep 300", agent)
    log = tmp_path / "log"
    with log.open("w") as out, subprocess.Popen(command, stdout=out, stderr=out, start_new_session=True) as process:
        try:
            wait_until(lambda: "is ready" in log.read_text())
            process.send_signal(signal.SIGUSR2)
            wait_until(lambda: "is the sidecar now" in log.read_text())
            process.terminate()
            process.wait(3 * PATIENCE_S)
        finally:
            print(log.read_text())
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
