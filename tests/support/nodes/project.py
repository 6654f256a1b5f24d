"""A user's project, in which commands run as they would in a shell."""

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from node.host.installation import LICTOR


class Project:
    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def run(self, *command: str, code: int | None = 0) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(
            [*LICTOR, *" ".join(command).split()], cwd=self.directory, capture_output=True, text=True, check=False
        )
        assert code in (None, done.returncode), done.stdout + done.stderr
        return done

    def on_terminal(self, command: str) -> str:
        """Return what a command prints to a terminal."""
        reading, writing = os.openpty()
        try:
            environment = os.environ | {"NO_COLOR": "1"}
            subprocess.run(
                [*LICTOR, *command.split()], cwd=self.directory, env=environment, stdout=writing, check=False
            )
            return os.read(reading, 1 << 16).decode()
        finally:
            os.close(reading)
            os.close(writing)

    def status(self) -> dict[str, Any]:
        return {row["name"]: row for row in json.loads(self.run("cluster status -json", code=None).stdout)}


@contextmanager
def project_in(directory: Path) -> Iterator[Project]:
    """Its cluster is stopped afterwards."""
    directory.mkdir(exist_ok=True)
    project = Project(directory)
    try:
        yield project
    finally:
        project.run("cluster down", code=None)
