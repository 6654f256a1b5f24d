"""Small parts of a node's process: data directory, log lines, errors."""

import asyncio
import errno
import logging
import os
import resource
import socket
import sys
from pathlib import Path

import pytest

from node.errors import NodeError, Refused, UnknownOutcome, from_wire, to_wire
from node.host.data_dir import DataDir, DataDirBusy
from node.processes.startup.main import remedy
from proxy.logs.formats import KeyValueFormatter, quoted


def test_a_data_directory_is_locked_by_one_process_at_a_time(tmp_path: Path) -> None:
    first, second = DataDir(tmp_path / "n"), DataDir(tmp_path / "n")
    first.open()
    assert (tmp_path / "n").stat().st_mode & 0o777 == 0o700
    assert int(first.pid_file.read_text()) == os.getpid()
    with pytest.raises(DataDirBusy, match=rf"pid {os.getpid()}"):
        second.open()
    first.close()
    second.open()
    second.close()


def test_a_data_directory_that_cannot_be_created_is_a_clear_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(DataDirBusy, match="choose another"):
        DataDir(tmp_path / "file" / "n").open()


def test_a_data_directory_on_a_full_disk_is_rejected_with_advice(tmp_path: Path) -> None:
    directory = DataDir(tmp_path / "n")
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, hard))
    try:
        with pytest.raises(DataDirBusy, match="free some space"):
            directory.open()
        directory.open(may_be_full=True)  # as a client agent that restarts
        assert directory.is_locked()
        directory.close()
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    directory.open()  # the lock was given back
    directory.close()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("plain", "plain"),
        ("", '""'),
        ("two words", '"two words"'),
        ('a"b', '"a\\"b"'),
        ("line\nbreak", '"line\\nbreak"'),
        ("\x1b[31mred", '"\\x1b[31mred"'),
        ("a=b", '"a=b"'),
    ],
)
def test_values_stay_on_one_line(text: str, expected: str) -> None:
    assert quoted(text) == expected


def test_a_log_line_is_key_value_with_its_trace() -> None:
    try:
        raise ValueError("broken\nbadly")
    except ValueError:
        error = sys.exc_info()
    record = logging.LogRecord("lictor.x", logging.ERROR, "f", 1, "it %s", ("failed",), error)
    line = KeyValueFormatter().format(record)
    assert "\n" not in line
    assert line.startswith("time=20")
    assert ' level=error from=lictor.x msg="it failed" trace="' in line
    assert "ValueError" in line


def test_errors_keep_their_kind_on_the_wire() -> None:
    for error in (Refused("no", reason="conflict", http_status=409), UnknownOutcome("?"), NodeError("x")):
        back = from_wire(*to_wire(error))
        assert (type(back), str(back), back.http_status) == (type(error), str(error), error.http_status)
    assert "brand-new" in str(from_wire("brand-new", "", "", 500))


async def test_an_unavailable_port_is_reported_with_advice() -> None:
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", 0)) as held:
        with pytest.raises(OSError, match="in use") as taken:
            await loop.create_server(asyncio.Protocol, *held.getsockname())
    assert "ss -ltnp" in remedy(taken.value)
    assert remedy(PermissionError(errno.EACCES, "Permission denied", "/srv/lictor.sock")) == ""
