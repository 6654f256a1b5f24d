"""Output files never replace a device or a pipe. Each of those is created in the test's own directory."""

import os
import stat

import pytest

from cli.commands.upgrade.progress import ClusterIdentity, Progress
from cli.errors import UserFacingError
from cli.main import main
from cli.terminal.output_files import write_output
from node.host.files import Unwritable, write_private

OPTIONS = [{}, {"mode": 0o600}, {"mode": 0o600, "check": lambda copy: None}]


@pytest.mark.parametrize("options", OPTIONS)
@pytest.mark.parametrize("name", ["pipe", "link"])
def test_a_pipe_is_written_to(tmp_path, name, options):
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "link").symlink_to("pipe")
    with os.fdopen(os.open(tmp_path / "pipe", os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        write_output(tmp_path / name, [b"a", b"b"], **options)
        assert reader.read() == b"ab"
    with pytest.raises(Unwritable, match="is a device or a pipe"):
        write_private(tmp_path / name, b"")
    assert (tmp_path / "link").is_fifo()


@pytest.mark.root
def test_a_device_remains(tmp_path):
    os.mknod(tmp_path / "null", stat.S_IFCHR | 0o600, os.makedev(1, 3))
    write_output(tmp_path / "null", [b"a"], mode=0o600)
    assert (tmp_path / "null").is_char_device()


def test_a_link_to_a_redirected_descriptor_remains(tmp_path):
    with (tmp_path / "file").open("wb") as file:
        (tmp_path / "stdout").symlink_to(f"/proc/self/fd/{file.fileno()}")
        write_output(tmp_path / "stdout", [b"a"], mode=0o600)
    assert (tmp_path / "stdout").is_symlink()
    assert (tmp_path / "file").read_bytes() == b"a"


def test_a_failed_check_keeps_the_old_file(tmp_path):
    def reject(copy):
        raise UserFacingError(copy.read_text())

    (tmp_path / "file").write_text("old")
    with pytest.raises(UserFacingError, match="new"):
        write_output(tmp_path / "file", [b"new"], mode=0o600, check=reject)
    assert [path.read_text() for path in tmp_path.iterdir()] == ["old"]


@pytest.mark.parametrize("name", ["ca.pem", "ca-key.pem", "cluster.key"])
def test_a_new_ca_replaces_no_pipe(tmp_path, name):
    os.mkfifo(tmp_path / name)
    main(["tls", "ca", "create", "-dir", str(tmp_path)])
    assert (tmp_path / name).is_fifo()


def test_the_progress_of_an_upgrade_needs_a_regular_file(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(UserFacingError, match="is a device or a pipe"):
        Progress(tmp_path / "pipe", ["true"], ClusterIdentity("dc1", "", frozenset()))
