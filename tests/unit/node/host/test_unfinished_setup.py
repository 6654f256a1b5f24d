"""Only a first setup that has not reached its end leaves a marker."""

import pytest

from node.host.unfinished_setup import marking_setup, unfinished_setup


def interrupt(directory, subcommand, *, writes_config=True):
    with marking_setup(directory, subcommand):
        if writes_config:
            (directory / "cluster.toml").touch()
        assert unfinished_setup(directory) == "", "it is still running"
        raise KeyboardInterrupt


def test_the_marker_stays_until_the_same_command_succeeds(tmp_path):
    with pytest.raises(KeyboardInterrupt):
        interrupt(tmp_path, "server")
    with marking_setup(tmp_path, "join"):
        pass
    assert unfinished_setup(tmp_path) == "server"
    with marking_setup(tmp_path, "server"):
        pass
    assert unfinished_setup(tmp_path) == ""


def test_a_failure_before_or_after_the_first_setup_leaves_no_marker(tmp_path):
    with pytest.raises(KeyboardInterrupt):
        interrupt(tmp_path, "join", writes_config=False)
    (tmp_path / "cluster.toml").touch()
    with pytest.raises(KeyboardInterrupt):
        interrupt(tmp_path, "join")
    assert unfinished_setup(tmp_path) == ""
