"""A crash during a save leaves no copy behind, and the cleanup disturbs no running writer."""

from pathlib import Path

from node.host.data_dir import DataDir
from node.host.files import remove_unfinished, replace_file, write_private

LEFTOVER = ".new-0123456789abcdef"


def test_a_start_removes_the_copies_in_the_data_directory(tmp_path: Path) -> None:
    (tmp_path / "services").mkdir()
    for name in (LEFTOVER, f"services/{LEFTOVER}", ".new-notes"):
        (tmp_path / name).write_text("paths")
    directory = DataDir(tmp_path)
    directory.open()
    directory.close()
    assert [path.name for path in tmp_path.rglob(".new-*")] == [".new-notes"]


def test_a_write_removes_the_copies_beside_it(tmp_path: Path) -> None:
    (tmp_path / LEFTOVER).write_text("key")
    write_private(tmp_path / "key", b"key")
    assert [path.name for path in tmp_path.iterdir()] == ["key"]


def test_a_file_that_is_being_written_stays(tmp_path: Path) -> None:
    (tmp_path / LEFTOVER).touch()  # its writer has not locked it yet
    replace_file(tmp_path / "backup", [b"data"], 0o600, check=lambda _: remove_unfinished(tmp_path))
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"backup": b"data", LEFTOVER: b""}
