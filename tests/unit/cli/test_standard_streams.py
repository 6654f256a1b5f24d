"""A command whose output cannot be written completely fails."""

from __future__ import annotations

import os
import resource
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.fake_agent import agent

FILE_BYTES_MAX = 1000
ROWS = b'[{"Key": "a", "Flags": 0, "Value": "' + b"QUFB" * 20_000 + b'"}]'


def limit_file_size() -> None:
    """Writes beyond the limit are cut short, then fail, as on a disk that fills up."""
    resource.setrlimit(resource.RLIMIT_FSIZE, (FILE_BYTES_MAX, FILE_BYTES_MAX))


@pytest.mark.parametrize("unbuffered", ["", "1"])
@pytest.mark.parametrize("typed", ["kv get a", "kv export", "-help"])
def test_truncated_output_is_an_error(typed: str, unbuffered: str, tmp_path: Path) -> None:
    with agent(lambda n, path: (200, ROWS)) as fake, (tmp_path / "out").open("wb") as out:
        settings = {"PYTHONUNBUFFERED": unbuffered, "PYTHONDONTWRITEBYTECODE": "1", "LICTOR_HTTP_ADDR": fake.address}
        done = subprocess.run(
            [sys.executable, "-m", "cli", *typed.split()],
            stdout=out,
            stderr=subprocess.PIPE,
            env=os.environ | settings,
            preexec_fn=limit_file_size,
            text=True,
            check=False,
        )
    assert done.returncode == 1
    assert done.stderr == "Error: cannot write to stdout: File too large. The output is incomplete\n"
