"""Shells and commands on test hosts."""

import json
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import pytest

from tests.hosts import naming_apps
from tests.hosts.cluster import LICTOR, environment
from tests.hosts.transparent.generated_mesh import Cluster
from tests.support.promises import PATIENCE_S

ADDRESSES = ("192.0.2.101", "192.0.2.102", "192.0.2.103")
"""Of the three members of a cluster."""
Calls = dict[tuple[str, int], set[tuple[str, int] | None]]
"""By host and number: the instances and ports that the calls arrive at; None for a failure."""
DIRECT = {"DialedDirectly": True}


class Shell:
    """An app behind a transparent sidecar, which replies to each line with a line."""

    def __init__(self, cluster: Cluster, name: str, *app: str) -> None:
        cluster.api("agent/service/register", {"Name": name})
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
        command = *LICTOR, "connect", "-service-id", name, "-transparent", "--", *app
        self._process = cluster.start(name, *command, **pipes)

    def ask(self, request: object) -> Any:
        assert self._process.stdin
        assert self._process.stdout
        self._process.stdin.write(json.dumps(request) + "\n")
        line = next(line for line in self._process.stdout if line.startswith(naming_apps.RESULT))
        return json.loads(line.removeprefix(naming_apps.RESULT))

    def expect(self, expected: Calls) -> None:
        """Wait until the calls of `naming_apps.call` arrive exactly there."""
        deadline = time.monotonic() + PATIENCE_S
        while True:
            results = self.ask([(host, port, "", naming_apps.HOST) for host, port in expected])
            seen = {
                target: {reply and (reply[0], reply[2]) for reply in replies}
                for target, replies in zip(expected, results, strict=True)
            }
            if seen == expected or time.monotonic() > deadline:
                assert seen == expected
                return


def lictor(cluster: Cluster, *arguments: str) -> str:
    return cluster.host.run(*LICTOR, *arguments, env=environment()).stdout


RUN_COMMANDS = f"""
import json, subprocess, sys
for line in sys.stdin:
    command = "timeout", "20", *json.loads(line)
    done = subprocess.run(command, capture_output=True, text=True, stdin=subprocess.DEVNULL)
    print({naming_apps.RESULT!r} + json.dumps(done.stdout + done.stderr), flush=True)
"""


def program(name: str) -> str:
    return shutil.which(name) or shutil.which(name, path="/usr/sbin") or pytest.skip(f"needs {name}")


@contextmanager
def members(
    cluster: Cluster, service: str, ports: str, command: Callable[[int, str], Sequence[str]]
) -> Iterator[Callable[[int], None]]:
    """Run three members, as in the manual's recipe. Yield a function that kills one.

    Each listens only inside its own namespace, so whatever reaches it has come through the mesh.
    """
    cluster.entry("service-defaults", service, TransparentProxy=DIRECT)
    sources = [{"Name": service, "Action": "allow"}, {"Name": "client", "Action": "allow", "Ports": ["client"]}]
    cluster.entry("service-intentions", service, Sources=sources)
    sidecars = []
    for number, address in enumerate(ADDRESSES):
        id = f"{service}-{number}"
        lictor(cluster, "services", "register", "-name", service, "-id", id, "-address", address, "-ports", ports)
        (directory := cluster.host.directory / id).mkdir()
        connect = *LICTOR, "connect", "-service-id", id, "-transparent", "-drain", "0s", "--"
        app = "sh", "-c", 'cd "$0" && echo $$ > pid && exec "$@"', str(directory), *command(number, address)
        sidecars.append(cluster.start(id, *connect, *app))

    def kill(number: int) -> None:
        if sidecars[number].poll() is None:
            cluster.host.run(
                "sh", "-c", 'kill -9 "$(cat "$0")"', str(cluster.host.directory / f"{service}-{number}/pid")
            )
            sidecars[number].wait(PATIENCE_S)

    try:
        yield kill
    except BaseException:
        for number in range(len(sidecars)):
            print((cluster.host.directory / f"{service}-{number}.log").read_text()[-2000:])
        raise
    for number in range(len(sidecars)):
        kill(number)
