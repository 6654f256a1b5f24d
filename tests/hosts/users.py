"""Unprivileged users on a test host, who run apps behind transparent proxies."""

import compileall
import json
import os
import re
import subprocess
from functools import cache
from pathlib import Path
from typing import Any

import psutil

from tests.hosts.cluster import LICTOR, ROOT, HostCluster, environment, wait_until

NOBODY = 65534
"""For programs that need a user with an account."""
_REACHABLE = """
for directory in $0; do
    keep=$(mktemp -d) && mount --rbind "$directory" "$keep" && mount -t tmpfs -o mode=755 tmpfs "$directory" || exit
    for entry in $(ls -A "$keep"); do
        [ -d "$keep/$entry" ] && mkdir "$directory/$entry" && mount --rbind "$keep/$entry" "$directory/$entry"
    done
    umount -l "$keep" && rmdir "$keep"
done
exec "$@"
"""
"""If the checkout is below a private directory such as /root, this gives the command a readable view of it. The
mounts exist only for that command, because ``ip netns exec`` gives it a mount namespace."""

SHELL = ("sh", "-c", 'while read -r line; do sh -c "$line" </dev/null 2>&1; printf "\\n::done $?\\n"; done')
"""An app that runs each line of its input as a command."""


@cache
def _write_bytecode() -> None:
    """Speed up the users' commands, which cannot write to the checkout."""
    for package in ("cli", "node", "proxy", "raftstate"):
        compileall.compile_dir(ROOT / package, quiet=1)


class User:
    """A user without an account, privileges or access to other users' files."""

    def __init__(self, cluster: HostCluster, node: str, uid: int) -> None:
        self.cluster, self.node, self.host = cluster, node, cluster.hosts[node]
        self.uid = uid
        _write_bytecode()
        cluster.network.directory.chmod(0o755)
        self.home = cluster.network.directory / f"user-{uid}"
        self.home.mkdir(mode=0o700)
        os.chown(self.home, uid, uid)
        self.environment = {**environment(), "HOME": str(self.home), "TMPDIR": str(self.home)}
        closed = " ".join(str(path) for path in reversed((ROOT, *ROOT.parents)) if not path.stat().st_mode & 0o001)
        self.prefix: tuple[str, ...] = (
            "sh",
            "-c",
            _REACHABLE,
            closed,
            "setpriv",
            f"--reuid={uid}",
            f"--regid={uid}",
            "--clear-groups",
        )

    def run(self, *command: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a command to completion."""
        return self.host.run(*self.prefix, *command, cwd=self.home, env=self.environment, check=check, timeout=60)

    def start(self, *command: str, **options: Any) -> subprocess.Popen[Any]:
        """Start a command."""
        return self.host.start(*self.prefix, *command, cwd=self.home, env=self.environment, **options)

    def api(self, method: str, path: str, body: object = None) -> Any:
        """Call the host's agent."""
        data = () if body is None else ("-d", json.dumps(body))
        url = f"http://127.0.0.1:8500/v1/{path}"
        return json.loads(self.host.run("curl", "-sS", "--fail-with-body", "-X", method, *data, url).stdout or "null")

    def register(self, name: str, port: int = 0, **fields: object) -> None:
        """Register the instance ``NAME-1``."""
        self.api("PUT", "agent/service/register", {"Name": name, "ID": f"{name}-1", "Port": port, **fields})

    def allow(self, source: str, destination: str) -> None:
        """Create an intention."""
        self.api("PUT", f"connect/intentions/exact?source={source}&destination={destination}", {"Action": "allow"})

    def revoke(self, source: str, destination: str) -> None:
        """Delete an intention."""
        self.api("DELETE", f"connect/intentions/exact?source={source}&destination={destination}")

    def checks(self, name: str) -> list[dict[str, str]]:
        """Return the checks of ``NAME-1`` and of its sidecar."""
        checks = self.api("GET", "agent/checks").values()
        return [check for check in checks if check["ServiceID"] in (f"{name}-1", f"{name}-1-sidecar-proxy")]

    def wait_listed(self, name: str) -> None:
        """Wait until the catalog lists a sidecar for a service whose app may not listen yet."""
        wait_until(lambda: bool(self.api("GET", f"health/connect/{name}")))

    def wait_healthy(self, *names: str) -> None:
        """Wait until the catalog lists a healthy sidecar for each service."""
        for name in names:
            wait_until(lambda name=name: bool(self.api("GET", f"health/connect/{name}?passing")))


class Sidecar:
    """``lictor connect`` for the instance ``NAME-1``. If its app is `SHELL`, :meth:`run` runs commands as the app."""

    def __init__(self, user: User, name: str, *arguments: str) -> None:
        self.log: Path = user.home / f"{name}.log"
        self._results = user.home / f"{name}.out"
        self._read = 0
        if arguments[-len(SHELL) :] == SHELL:
            self._results.touch()
            os.chown(self._results, user.uid, user.uid)
            arguments = (*arguments[:-1], f"{SHELL[-1]} >>{self._results}")
        with self.log.open("wb") as log:
            command = (*LICTOR, "connect", "-service-id", f"{name}-1", *arguments)
            self.process = user.start(*command, stdin=subprocess.PIPE, stdout=log, stderr=log, bufsize=0)

    def wait_for(self, text: str = "is ready", count: int = 1) -> Sidecar:
        """Wait until the log contains a text this many times."""

        def logged() -> bool:
            exited = self.process.poll() is not None
            found = self.log.read_text().count(text) >= count
            assert found or not exited, self.log.read_text()
            return found

        wait_until(logged)
        return self

    def begin(self, line: str) -> None:
        """Start a shell command in the app."""
        assert self.process.stdin is not None
        self.process.stdin.write(line.encode() + b"\n")

    def output(self) -> str:
        """Return what the current command has printed so far."""
        return self._results.read_text()[self._read :]

    def result(self) -> tuple[int, str]:
        """Wait for the command's exit code and output."""
        wait_until(lambda: re.search(r"\n::done \d+\n", self.output()) is not None)
        text = self.output()
        self._read += len(text)
        output, _, code = text.rpartition("\n::done ")
        return int(code), output.strip()

    def run(self, line: str) -> tuple[int, str]:
        """Run a shell command in the app, and return its exit code and output."""
        self.begin(line)
        return self.result()

    def processes(self) -> list[psutil.Process]:
        """Return the sidecar and its descendants."""
        process = psutil.Process(self.process.pid)
        return [process, *process.children(recursive=True)]

    def successor(self) -> psutil.Process:
        """Return the process that has taken over in the last reload."""
        return psutil.Process(int(re.findall(r"Process (\d+) is the sidecar now", self.log.read_text())[-1]))
