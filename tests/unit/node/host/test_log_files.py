"""Logging to rotated files and syslog, whose failures must not stop the node."""

import logging
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.errors import NodeError
from node.host.log_files import LogFile, RotatedFile, SyslogHandler, add_log_files
from node.host.logs import attached_handler, set_log_level
from proxy.logs.serving_output import LineHandler
from tests.support.promises import wait_until


@pytest.fixture
def root() -> Iterator[logging.Logger]:
    """The root logger without handlers, which it gets back."""
    root = logging.getLogger()
    before, root.handlers[:] = root.handlers[:], []
    yield root
    root.handlers[:] = before


def add(file: RotatedFile, text: str) -> None:
    assert file.write(memoryview(text.encode())) == len(text)


def rotated(folder: Path) -> list[str]:
    return [each.read_text() for each in sorted(folder.glob("lictor-*.log"))]


def test_a_full_file_is_renamed_and_the_oldest_are_removed(tmp_path: Path) -> None:
    file = RotatedFile(LogFile(f"{tmp_path}/logs/", rotate_bytes=4, files_max=2))
    for text in ("1111", "2222", "3333", "4444", "5"):
        add(file, text)
    file.close()
    assert (tmp_path / "logs" / "lictor.log").read_text() == "5"
    assert rotated(tmp_path / "logs") == ["3333", "4444"]


def test_a_clock_that_goes_back_does_not_remove_the_newest_file(tmp_path: Path) -> None:
    (tmp_path / "lictor-29990101T000000.000000.log").write_text("0000")
    file = RotatedFile(LogFile(f"{tmp_path}/", rotate_bytes=4, files_max=1))
    for text in ("1111", "2"):
        add(file, text)
    file.close()
    assert rotated(tmp_path) == ["1111"]


def test_rotation_removes_no_other_file(tmp_path: Path) -> None:
    (tmp_path / "lictor-access.log").write_text("mine")
    file = RotatedFile(LogFile(f"{tmp_path}/", rotate_bytes=4, files_max=-1))
    for text in ("1111", "2222"):
        add(file, text)
    file.close()
    assert rotated(tmp_path) == ["mine"]


def test_a_deleted_file_is_recreated_and_still_rotated(tmp_path: Path) -> None:
    path = tmp_path / "lictor.log"
    file = RotatedFile(LogFile(str(path), rotate_bytes=4))
    add(file, "1111")
    path.unlink()
    for text in ("2222", "3333"):
        add(file, text)
    file.close()
    assert (path.read_text(), rotated(tmp_path)) == ("3333", ["2222"])


def test_a_file_that_cannot_be_renamed_keeps_growing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def refuse(*ignored: object) -> None:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(Path, "rename", refuse)
    path = tmp_path / "lictor.log"
    file = RotatedFile(LogFile(str(path), rotate_bytes=1))
    for text in ("1", "2", "3"):
        add(file, text)
    file.close()
    assert path.read_text() == "123"
    (said,) = caplog.records
    assert said.getMessage() == f"{path} cannot be rotated and will keep growing: Permission denied"


def test_special_files_are_not_rotated(tmp_path: Path) -> None:
    path = tmp_path / "lictor.log"
    path.symlink_to("/dev/null")
    file = RotatedFile(LogFile(str(path), rotate_bytes=1, rotate_after_s=1e-9))
    add(file, "1")
    add(file, "2")
    file.close()
    assert [each.name for each in tmp_path.iterdir()] == ["lictor.log"]


def test_a_directory_that_cannot_be_created_is_reported_at_startup(tmp_path: Path, root: logging.Logger) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(NodeError, match=r"the log cannot be written to .*/file/lictor\.log: "):
        add_log_files(LogFile(f"{tmp_path}/file/lictor.log"))


def test_syslog_may_start_late_or_restart(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    path = str(tmp_path / "log")
    handler = SyslogHandler(16, "consul", path)
    tag = b"consul[%d]:" % os.getpid()

    def say(level: int, text: str) -> None:
        handler.emit(logging.LogRecord("lictor", level, __file__, 1, text, None, None))
        handler.writer.flush()

    say(logging.INFO, "lost")
    for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM):
        with socket.socket(socket.AF_UNIX, kind) as daemon:
            daemon.bind(path)
            daemon.settimeout(10)
            if kind == socket.SOCK_STREAM:
                daemon.listen()
            say(logging.ERROR, f"kept {kind}")
            connection = daemon.accept()[0] if kind == socket.SOCK_STREAM else daemon
            if kind == socket.SOCK_DGRAM:
                assert connection.recv(1000).startswith(b"<132>%b 1 line missing here: no syslog daemon" % tag)
            assert connection.recv(1000) == b"<131>%b kept %d\0" % (tag, kind)
            connection.close()
        os.unlink(path)
    handler.writer.close()
    assert capfd.readouterr() == ("", ""), "no traceback"


def test_an_unknown_syslog_facility_is_refused(root: logging.Logger) -> None:
    with pytest.raises(NodeError, match="'LOCAL9' is unknown"):
        add_log_files(LogFile(syslog_facility="LOCAL9"))


def test_a_file_has_the_nodes_level_also_while_a_client_streams_the_log(root: logging.Logger, tmp_path: Path) -> None:
    before = logging.getLevelName(root.level)
    file = tmp_path / "lictor.log"
    try:
        set_log_level("warning")
        add_log_files(LogFile(str(file)))
        with attached_handler(logging.NullHandler(logging.DEBUG)):
            root.debug("for the client")
            set_log_level("info")
            root.info("after the reload")
        wait_until(lambda: "after the reload" in file.read_text())
        assert "for the client" not in file.read_text()
    finally:
        set_log_level(before)
        for handler in root.handlers:
            if isinstance(handler, LineHandler):
                handler.close()
