"""The signal, the output and the syslog tag that operators' scripts and filters for Consul rely on."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from cli.api.client import Api
from cli.local.cluster.layout import Layout, Plan, write_plan
from tests.support.nodes.agent_process import LICTOR, AgentProcess
from tests.support.nodes.dev_agent import answers, is_ready, typed
from tests.support.ports import cluster_offset, free_ports
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow

LAUNCHER = """
import sys
import node.host.log_files
from cli.main import main

node.host.log_files.SYSLOG_PATH = {syslog!r}
sys.exit(main())
"""


def program(directory: Path, name: str) -> list[str]:
    """Return a command that runs Lictor under a name, with its syslog socket in the directory."""
    (directory / name).write_text(LAUNCHER.format(syslog=str(directory / "syslog")))
    return [sys.executable, str(directory / name)]


def ports() -> dict[str, int]:
    return dict(zip(("http", "dns", "server", "grpc"), free_ports(4), strict=True))


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[AgentProcess, str]]:
    """A running agent, and its address."""
    directory = tmp_path_factory.mktemp("agent")
    config = {"ports": ports(), "enable_script_checks": True}
    (directory / "agent.json").write_text(json.dumps(config))
    address = f"127.0.0.1:{config['ports']['http']}"
    with AgentProcess(directory / "log", "-dev", "-config-file", str(directory / "agent.json")) as process:
        wait_until(lambda: is_ready(address), explain=process.log.read_text)
        yield process, address


def test_on_sigusr1_an_agent_logs_where_its_metrics_are(agent: tuple[AgentProcess, str]) -> None:
    process, address = agent
    process.process.send_signal(signal.SIGUSR1)
    wait_until(lambda: f"http://{address}/v1/agent/metrics" in process.log.read_text(), explain=process.log.read_text)
    assert answers(address)

    api = Api(address)
    api.put(
        "/v1/agent/check/register",
        {"Name": "mask", "Args": ["grep", "SigIgn", "/proc/self/status"], "Interval": "1s"},
    )
    output = wait_until(lambda: re.search(r"SigIgn:\s*(\w+)", api.get("/v1/agent/checks").json()["mask"]["Output"]))
    assert not int(output[1], 16) >> (signal.SIGUSR1 - 1) & 1, "a script would ignore it too"


@pytest.mark.parametrize(
    "words",
    [
        "connect -register -name web",
        "connect proxy -service api",
        "connect -all",
        "gateway -kind mesh -address 127.0.0.1",
    ],
)
def test_a_proxy_survives_sigusr1(agent: tuple[AgentProcess, str], tmp_path: Path, words: str) -> None:
    log = tmp_path / "log"
    environment = {**os.environ, "CONSUL_HTTP_ADDR": agent[1]}
    command = [*LICTOR, *words.split()]
    with log.open("w") as output, subprocess.Popen(command, env=environment, stdout=output, stderr=output) as proxy:
        try:
            wait_until(lambda: "ready" in log.read_text().lower(), explain=log.read_text)
            proxy.send_signal(signal.SIGUSR1)
            proxy.terminate()  # the lower number is delivered first
            assert proxy.wait(PATIENCE_S) == 0, log.read_text()
        finally:
            proxy.kill()


def test_only_consul_info_omits_the_leaders_name(agent: tuple[AgentProcess, str], tmp_path: Path) -> None:
    _, address = agent
    name = Api(address).get("/v1/agent/self").json()["Stats"]["raft"]["leader"]
    assert re.findall(r"leader = (.*)", typed(address, program(tmp_path, "consul"), "info")) == ["true"]
    assert re.findall(r"leader = (.*)", typed(address, LICTOR, "info")) == ["true", name]


@pytest.mark.parametrize(
    ("name", "source", "tag"),
    [
        ("lictor", "consul.json", "consul"),
        ("lictor", "flags", "lictor"),
        ("lictor", "cluster.toml", "lictor"),
        ("consul", "flags", "consul"),
        ("consul", "cluster.toml", "consul"),
    ],
)
def test_syslog_lines_have_the_programs_name(tmp_path: Path, name: str, source: str, tag: str) -> None:
    if source == "cluster.toml":
        layout = Layout(tmp_path / "cluster")
        write_plan(layout, Plan(1, 0, cluster_offset(1, 0)))
        flags = ["-config", str(layout.config), "-node", "server-1", "-set", "log.syslog=true"]
    elif source == "flags":
        flags = ["-dev", "-syslog", *(f"-{kind}-port={port}" for kind, port in ports().items())]
    else:
        (tmp_path / source).write_text(
            json.dumps({"enable_syslog": True, "syslog_facility": "LOCAL3", "ports": ports()})
        )
        flags = ["-dev", "-config-file", str(tmp_path / source)]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as daemon:
        daemon.bind(str(tmp_path / "syslog"))
        daemon.settimeout(PATIENCE_S)
        with AgentProcess(tmp_path / "log", *flags, program=program(tmp_path, name)) as process:
            line = ""
            while "ready: " not in line:
                line = daemon.recv(65536).decode()
                priority = re.match(rf"<(\d+)>{tag}\[{process.process.pid}\]: time=", line)
                assert priority
                assert int(priority[1]) // 8 == (16 if source in ("cluster.toml", "flags") else 19)  # LOCAL0, LOCAL3
            daemon.close()
