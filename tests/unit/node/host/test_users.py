"""Acting as the owner of a data directory."""

import os
from pathlib import Path

import pytest

from node.host.errors import HostError
from node.host.users import as_owner


def credentials() -> tuple[int, int, list[int]]:
    return os.geteuid(), os.getegid(), os.getgroups()


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_has_only_the_owners_credentials_until_the_block_fails(tmp_path: Path) -> None:
    os.chown(tmp_path, 4711, 4712)
    groups = os.getgroups()
    os.setgroups([4713])
    try:
        before = credentials()
        with pytest.raises(HostError, match="cannot set up"), as_owner(tmp_path):  # noqa: PT012
            inside = credentials()
            raise PermissionError
        assert inside == (4711, 4712, [])
        assert credentials() == before
    finally:
        os.setgroups(groups)


def test_a_missing_directory_is_created_for_its_owner_only(tmp_path: Path) -> None:
    with as_owner(tmp_path / "data"):
        assert (tmp_path / "data").stat().st_mode & 0o777 == 0o700
