"""A development agent and the programs that use it, started as a user would from a shell."""

import contextlib
import os
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

from cli.api.client import Api
from cli.commands.demo.stage import is_listening
from cli.errors import UserFacingError
from node.api.client.liveness import pending_step
from tests.support.nodes.agent_process import LICTOR, AgentProcess
from tests.support.nodes.teardown import ask_to_stop
from tests.support.ports import free_ports
from tests.support.promises import wait_until

STOP_S = 15.0


@contextlib.contextmanager
def running(*command: str, log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program in the background until the block exits."""
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=subprocess.STDOUT) as process:
        try:
            yield process
        finally:
            ask_to_stop(process)
            try:
                process.wait(STOP_S)
            except subprocess.TimeoutExpired:
                process.kill()  # Consul can miss a signal that arrives while it is still starting


def typed(address: str, program: Sequence[str], *words: str) -> str:
    """Run a command against an agent; return what it printed."""
    done = subprocess.run(
        [*program, *words],
        env={**os.environ, "CONSUL_HTTP_ADDR": address},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, (words, done.stdout, done.stderr)
    return done.stdout


def answers(address: str, program: Sequence[str] = LICTOR) -> bool:
    """Whether an agent has a leader."""
    if not is_listening(int(address.rpartition(":")[2])):  # polling with the command would slow down its start
        return False
    done = subprocess.run(
        [*program, "kv", "put", "-http-addr", address, "ready", "1"], capture_output=True, check=False
    )  # fmt: skip
    return done.returncode == 0


def is_ready(address: str) -> bool:
    """Whether an agent is ready. For one that cannot tell, such as an older release, a leader suffices."""
    if not is_listening(int(address.rpartition(":")[2])):
        return False
    try:
        step = pending_step(Api(address, wait_s=0.0))
    except UserFacingError:
        return False
    return answers(address) if step is None else not step


@contextlib.contextmanager
def dev_agent(directory: Path, *flags: str, program: Sequence[str] = LICTOR) -> Iterator[str]:
    """Run ``lictor agent -dev``; yield its address."""
    http, dns, server, grpc = free_ports(4)
    ports = f"ports {{ http = {http} dns = {dns} server = {server} grpc = {grpc} }}"
    log = directory / "lictor.log"
    with AgentProcess(log, "-dev", "-hcl", ports, *flags, program=program):
        wait_until(lambda: is_ready(f"127.0.0.1:{http}"), explain=log.read_text)
        yield f"127.0.0.1:{http}"
