"""Which backups ``lictor snapshot agent`` deletes."""

from pathlib import Path

import pytest

from cli.commands.snapshot.retention import LIST_FILE, Backup, Pruned, prune


def name_of(day: int) -> str:
    return f"lictor-202601{day:02}T000000.000000Z.snap"


def save(directory: Path, day: int, cluster: str = "a", index: int = 9, keep: int = 2, *, had: bool = True) -> Pruned:
    (directory / name_of(day)).touch()
    return prune(directory, Backup(name_of(day), cluster, index), keep, lambda: had)


def days_in(directory: Path) -> list[int]:
    return sorted(int(path.name[13:15]) for path in directory.glob("lictor-2*.snap"))


def test_the_last_ones_saved_stay_whatever_the_clock_said(tmp_path: Path) -> None:
    for day in (30, 29, 1, 2):
        pruned = save(tmp_path, day)
    assert (days_in(tmp_path), pruned) == ([1, 2], Pruned([name_of(29)], []))
    save(tmp_path, 3, keep=0)
    assert days_in(tmp_path) == [1, 2, 3]


@pytest.mark.parametrize(("cluster", "index"), [("empty", 99), ("a", 3)])
def test_another_cluster_or_a_rolled_back_one_displaces_only_its_own(
    tmp_path: Path, cluster: str, index: int
) -> None:
    for day in (1, 2):
        save(tmp_path, day)
    for day in (3, 4, 5):
        pruned = save(tmp_path, day, cluster, index)
    assert (days_in(tmp_path), pruned.foreign) == ([1, 2, 4, 5], [name_of(1), name_of(2)])


@pytest.mark.parametrize(("had_backups", "days"), [(True, [5, 6]), (False, [1, 2, 3, 5, 6])])
def test_an_earlier_releases_backups_count_only_for_a_cluster_that_had_some(tmp_path, had_backups, days):
    for day in (1, 2, 3):
        (tmp_path / name_of(day)).touch()
    save(tmp_path, 4, had=had_backups)
    save(tmp_path, 5)
    save(tmp_path, 6)
    assert days_in(tmp_path) == days


def test_renamed_and_copied_files_stay(tmp_path: Path) -> None:
    others = {"mine.snap", "lictor-0.5-20260101T000000.000000Z.snap"}
    for name in others:
        (tmp_path / name).touch()
    save(tmp_path, 2, keep=1)
    (tmp_path / name_of(1)).touch()
    save(tmp_path, 3, keep=1)
    assert {path.name for path in tmp_path.iterdir()} == {*others, name_of(1), name_of(3), LIST_FILE}
