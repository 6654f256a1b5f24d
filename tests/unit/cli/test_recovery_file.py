"""Reading the recovery file."""

import os
from pathlib import Path

import pytest

from cli.commands.keys.recovery import read_recovery_file
from cli.errors import UsageError
from node.security.ca.recovery import RecoveryKey


def test_an_oversize_file_is_rejected(tmp_path: Path) -> None:
    key = RecoveryKey()
    path = tmp_path / "recovery"
    path.write_text(key.text())
    assert read_recovery_file(path).id == key.id
    os.truncate(path, 64 << 20)
    with pytest.raises(UsageError, match="larger than 1 MiB"):
        read_recovery_file(path)
