"""Where temporary files go, also in a container with a read-only root."""

import tempfile
from contextlib import suppress

from raftstate.user_errors import UserFacingError

MEMORY = "/dev/shm"  # noqa: S108 - what is created in it is private


def temporary_directory() -> str:
    """Return Python's directory for temporary files, or `MEMORY` if none is writable. Raises UserFacingError."""
    with suppress(FileNotFoundError):
        return tempfile.gettempdir()
    with suppress(OSError), tempfile.TemporaryFile(dir=MEMORY, buffering=0) as probe:
        probe.write(b"x")  # it may be full
        return MEMORY
    raise UserFacingError(
        f"cannot create a temporary file, because neither /tmp nor {MEMORY} is writable: set TMPDIR to a writable "
        "directory"
    )
