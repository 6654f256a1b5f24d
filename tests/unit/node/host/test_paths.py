"""A file that may not be examined is not reported as missing."""

import os
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from node.config.state_ownership import adopt_state, states_in
from node.host.paths import Inaccessible, exists, is_dir, is_file, matching
from node.migration.consul_files import read_consul_registrations
from node.security.tls.certificates import create_cluster_key, create_node_ca, issue_node_cert
from node.security.tls.pem_files import read_cas
from node.server.membership.forced_recovery import load_stored_state

NOBODY = 65534


@contextmanager
def without_access(directory):
    is_root = os.geteuid() == 0
    directory.chmod(0)
    if is_root:
        os.seteuid(NOBODY)
    try:
        yield
    finally:
        if is_root:
            os.seteuid(0)
        directory.chmod(0o700)


@pytest.fixture
def public():
    """A directory that any user may enter, unlike ``tmp_path``."""
    with tempfile.TemporaryDirectory() as name:
        os.chmod(name, 0o755)
        yield Path(name)


def test_what_is_missing_is_no_error(tmp_path):
    (tmp_path / "file").touch()
    (tmp_path / "loop").symlink_to("loop")
    for name in ("missing", "file/below", "loop", "long" * 100, "nul\0"):
        assert not any(test(tmp_path / name) for test in (exists, is_file, is_dir))
    assert exists(tmp_path / "loop", follow_symlinks=False)
    assert (is_file(tmp_path / "file"), is_dir(tmp_path / "file")) == (True, False)
    assert (is_file(tmp_path), is_dir(tmp_path)) == (False, True)


@pytest.mark.parametrize("pattern", ["*", "dc?/cluster.*", "*/cluster.toml", "missing/*"])
def test_a_pattern_matches_as_in_pathlib(tmp_path, pattern):
    for name in ("dc2/cluster.toml", "dc1/cluster.json", "dc10/cluster.toml", ".hidden", "dc3"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    assert matching(tmp_path, pattern) == sorted(tmp_path.glob(pattern))


@pytest.mark.parametrize(
    "use",
    [
        exists,
        is_file,
        is_dir,
        states_in,
        load_stored_state,
        lambda directory: matching(directory, "*/agent"),
        lambda directory: issue_node_cert(directory, "web1", "client", "dc1"),
    ],
)
def test_a_missing_permission_is_named(tmp_path, use):
    create_node_ca(tmp_path / "tls")
    create_cluster_key(tmp_path / "tls")
    with without_access(tmp_path), pytest.raises(Inaccessible, match=r"cannot access .*tls.*Permission denied"):
        use(tmp_path / "tls")


def test_consuls_unreadable_registrations_are_a_problem(tmp_path):
    with without_access(tmp_path):
        problems = read_consul_registrations(tmp_path).problems
    assert "services (Permission denied)" in problems[0]


def test_only_a_folder_that_may_hold_a_nodes_own_state_must_be_accessible(public):
    (public / "other").mkdir()
    with without_access(public / "other"):
        adopt_state(public, "new", server=False, others={"other"})
        with pytest.raises(Inaccessible):
            adopt_state(public, "new", server=False)


def test_a_directory_of_cas_may_have_a_link_into_a_private_one(public):
    ca = create_node_ca(public / "private").ca
    (public / "ca.pem").write_bytes(ca.read_bytes())
    (public / "link.pem").symlink_to(ca)
    with without_access(public / "private"):
        assert read_cas(public) == read_cas(public / "ca.pem")
