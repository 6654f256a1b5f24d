"""A command whose output cannot be written completely fails."""

import gzip
import json
import os
import resource
import subprocess
import sys
from pathlib import Path

import pytest

import cli
from cli.main import main
from tests.support.api.fake_agent import agent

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


def test_a_truncated_debug_archive_is_removed(tmp_path: Path) -> None:
    noise = json.dumps({"Noise": os.urandom(20_000).hex()}).encode()
    with agent(lambda n, path: (200, noise)) as fake:
        typed = ["debug", "-duration=1s", "-interval=1s", "-output=capture", "-http-addr", fake.address]
        done = subprocess.run(
            [sys.executable, "-B", "-m", "cli", *typed],
            capture_output=True,
            cwd=tmp_path,
            env=os.environ | {"PYTHONPATH": str(Path(cli.__file__).parents[1])},
            preexec_fn=limit_file_size,
            text=True,
            check=False,
        )
    assert (done.returncode, list(tmp_path.iterdir())) == (1, [])
    assert "Error: cannot write capture.tar.gz: File too large" in done.stderr


def test_a_debug_archive_is_written_to_a_pipe(tmp_path: Path) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    with (
        agent(lambda n, path: (200, b"{}")) as fake,
        open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader,
    ):
        assert main(["debug", "-capture=agent", f"-output={pipe}", "-http-addr", fake.address]) == 0
        assert b"index.json" in gzip.decompress(reader.read())
    assert [path.is_fifo() for path in tmp_path.iterdir()] == [True]
