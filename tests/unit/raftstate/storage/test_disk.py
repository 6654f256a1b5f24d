"""The real disk."""

import errno
import os
from pathlib import Path

import pytest

from raftstate.storage.disk import RealDisk


@pytest.mark.parametrize("code", [errno.EBADF, errno.ENOSPC, errno.EPERM, errno.ENODEV, errno.EIO])
def test_a_file_grows_with_each_append_if_preallocation_fails(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, code: int
) -> None:
    attempts = []

    def fail(*arguments: int) -> None:
        attempts.append(arguments)
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "posix_fallocate", fail)
    file = RealDisk().create(str(tmp_path / "segment"), preallocate=4096)
    try:
        file.append(b"one")
        file.append(b"two")
    finally:
        file.close()
    assert (tmp_path / "segment").read_bytes() == b"onetwo"
    assert len(attempts) == 1
