"""``setup server`` on a host whose directory is empty, but which has backups."""

from cli.commands.setup import backups
from node.host.directory import DATA_DIR


def test_only_a_host_with_backups_is_warned_of_its_mount(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(backups, "UNIT_DIRECTORY", tmp_path)
    backups.warn_of_earlier_cluster(DATA_DIR)
    assert not capsys.readouterr().err
    backup = tmp_path / "lictor-20270101T160147.967252Z.snap"
    backup.touch()
    backups.warn_of_earlier_cluster(tmp_path / "another-node")
    assert not capsys.readouterr().err
    backups.warn_of_earlier_cluster(DATA_DIR)
    assert f"{backup} is a backup of an earlier one. If the disk of {DATA_DIR}" in capsys.readouterr().err
