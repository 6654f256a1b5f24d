"""A log file keeps receiving lines when it is rotated, truncated, deleted or made unwritable, or an error says why
not.
"""

import errno
import os
import shutil
from pathlib import Path

import pytest

from proxy.logs.line_file import LineFile


def add(file: LineFile, text: str) -> None:
    assert file.write(memoryview(text.encode())) == len(text)


def test_lines_go_to_the_file_currently_at_the_path(tmp_path: Path) -> None:
    path, old = tmp_path / "logs" / "a.log", tmp_path / "old"
    file = LineFile(str(path), create_directory=True)
    add(file, "1")
    path.rename(old)
    add(file, "2")
    assert (old.read_text(), path.read_text()) == ("1", "2"), "renamed"
    path.unlink()
    add(file, "3")
    assert path.read_text() == "3", "deleted"
    shutil.rmtree(path.parent)
    add(file, "4")
    assert path.read_text() == "4", "deleted with its folder"
    shutil.copy(path, old)
    os.truncate(path, 0)
    add(file, "5")
    assert path.read_bytes() == b"5", "copied and truncated: no hole before the next line"
    path.unlink()
    path.write_text("new ")
    add(file, "6")
    assert path.read_text() == "new 6", "made anew by another"
    file.close()
    file.close()


def test_the_old_file_stays_in_use_if_the_new_one_cannot_be_opened(tmp_path: Path) -> None:
    path, old = tmp_path / "a.log", tmp_path / "old"
    file = LineFile(str(path))
    path.rename(old)
    path.mkdir()
    add(file, "1")
    assert old.read_text() == "1"
    old.unlink()
    with pytest.raises(IsADirectoryError):
        file.write(memoryview(b"2"))
    path.rmdir()
    add(file, "3")
    assert path.read_text() == "3"
    file.close()


def test_a_wrong_path_is_an_error_and_a_full_disk_is_not(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(FileNotFoundError):
        LineFile(str(tmp_path / "no" / "folder"))
    real = os.open

    def full(*arguments: object) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "open", full)
    file = LineFile(str(tmp_path / "a.log"))
    with pytest.raises(OSError, match="No space left"):
        file.write(memoryview(b"1"))
    monkeypatch.setattr(os, "open", real)
    add(file, "2")
    assert (tmp_path / "a.log").read_text() == "2"
    file.close()


def test_a_named_pipe_without_a_reader_does_not_block(tmp_path: Path) -> None:
    path = tmp_path / "pipe"
    os.mkfifo(path)
    file = LineFile(str(path))
    with pytest.raises(OSError, match="No such device"):
        file.write(memoryview(b"1"))
    reader = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    add(file, "2")
    assert os.read(reader, 10) == b"2"
    os.close(reader)
    assert not file.is_regular()
    file.close()
