"""Agents that join with Consul's ``encrypt``."""

import http.client
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from cli.api.client import Api
from cli.errors import UserFacingError
from tests.support.nodes.agent_process import AgentProcess
from tests.support.promises import PATIENCE_S, wait_until

KEYS = ("pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=", "aPuGh+5UDskRAbkLaXRzFoSOcSM+5vAK+NEYOWHJH7w=")


@contextmanager
def agent(directory: Path, *flags: str, **variables: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run an agent on loopback until the end of the block."""
    flags = ("-bind=127.0.0.1", "-dns-port=-1", *flags, f"-data-dir={directory}")
    with AgentProcess(directory.with_suffix(".log"), *flags, env=os.environ | variables) as one:
        yield one.process
    assert one.process.returncode == 0, one.log.read_text()


def has_members(api: Api, *names: str) -> bool:
    try:
        return {one["Name"] for one in api.get("/v1/agent/members").json()} == set(names)
    except UserFacingError:
        return False


def accepts_writes(api: Api) -> bool:
    try:
        return bool(api.put("/v1/kv/key", b"value").json())
    except UserFacingError:
        return False


CURRENT = [
    sys.executable, "-P", "-c",  # each step of a node CA rotation would wait 15 s for reports of lagging nodes
    "import sys, node.server.hosts.install as n, cli.main; n.QUIET_TTLS = 0.6; sys.exit(cli.main.main(sys.argv[1:]))",
]  # fmt: skip


def holds(condition: Callable[[], object]) -> None:
    def attempt() -> bool:
        try:
            return bool(condition())
        except UserFacingError, OSError, http.client.HTTPException:
            return False

    wait_until(attempt, 2 * PATIENCE_S, explain=lambda: "see the logs")
