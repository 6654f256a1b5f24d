"""Runs the ``lictor`` program for one cluster, and stops that cluster however pytest ends."""

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any

_INSTALLATION = Path(__file__).absolute().parents[1]
_IS_IN_TARGET = (_INSTALLATION / "_lictor").is_dir() and "_lictor" not in sys.modules
"""After ``pip install --target``, Python has not run Lictor's launcher, and finds it only through ``PYTHONPATH``."""
LICTOR = (sys.executable, "-Pm", "lictor") if _IS_IN_TARGET else (sys.executable, "-EPXlictor", "-m", "cli")
"""If it can, it imports nothing from the current directory or ``PYTHONPATH``, which belong to the tested project."""
COMMAND_TIMEOUT_S = 300.0


class MeshError(Exception):
    """The mesh could not do what a test asked for."""


class Program:
    """The commands of the cluster in ``directory``. They run in ``cwd``."""

    def __init__(self, directory: Path, cwd: Path) -> None:
        self.directory = directory
        self.cwd = cwd
        # The guard waits for a line or for the end of its pipe, which the kernel closes even after kill -9.
        read_end, self._guard_pipe = os.pipe()
        self._guard = subprocess.Popen(
            ["/bin/sh", "-c", 'read -r line; exec "$@"', "lictor-guard", *LICTOR, "cluster", "down"],
            stdin=read_end,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env=self._environment(),
            start_new_session=True,
        )
        os.close(read_end)
        self.is_open = True

    @property
    def token(self) -> str:
        """The management token; empty without ACLs."""
        file = self.directory / "management.token"
        return file.read_text().strip() if file.exists() else ""

    def _environment(self) -> dict[str, str]:
        """Return variables that lead to no other cluster, and with which ``python`` is the one that runs pytest."""
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("LICTOR_", "CONSUL_"))}
        if _IS_IN_TARGET:
            inherited["PYTHONPATH"] = os.pathsep.join(filter(None, (inherited.get("PYTHONPATH"), str(_INSTALLATION))))
        return {
            **inherited,
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()]),
            "PYTHONUNBUFFERED": "1",
            "LICTOR_CLUSTER_DIR": str(self.directory),
            "LICTOR_DATA_DIR": str(self.directory),  # instead of the host's, whose agent would be the default
            "LICTOR_HTTP_TOKEN": self.token,
        }

    def run(
        self, *arguments: str, node: str = "", input: str = "", check: bool = True
    ) -> subprocess.CompletedProcess[str]:
        """Run a command, against ``node`` or any running node. With ``check``, raises `MeshError` if it fails."""
        __tracebackhide__ = True
        if not self.is_open:
            raise MeshError("this mesh is closed")
        starts_apps = arguments[:2] in [("cluster", word) for word in ("up", "add", "start", "restart")]
        done = subprocess.run(
            [*LICTOR, *arguments],
            cwd=self.cwd,
            env=self._environment() | ({"LICTOR_HTTP_ADDR": node} if node else {}),
            input=input,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=None if starts_apps else COMMAND_TIMEOUT_S,  # each app has its ready_timeout
            pass_fds=[self._guard_pipe] if arguments[:1] == ("cluster",) else [],  # it may yet start a process
            check=False,
        )
        if check and done.returncode:
            output = (done.stdout + done.stderr).strip()
            raise MeshError(f"lictor {shlex.join(arguments)} exited with {done.returncode}:\n{output}")
        return done

    def status(self) -> list[dict[str, Any]]:
        """Return a row for each node, instance and gateway."""
        done = self.run("cluster", "status", "-json", check=False)  # it exits with 1 while one is down
        if not done.stdout:
            raise MeshError(done.stderr.strip())
        return list(json.loads(done.stdout))

    def close(self) -> None:
        """Stop the cluster. Idempotent."""
        if self.is_open:
            self.is_open = False
            os.write(self._guard_pipe, b"\n")
            os.close(self._guard_pipe)
            self._guard.wait()
