"""The data directory that a setup command works in."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cli.api.host_defaults import DATA_DIR, DATA_DIR_VARIABLE, data_dir
from cli.errors import CliError
from cli.terminal.flags import Args, Flag

DATA_DIR_FLAG = Flag("data-dir", f"the host's data directory (default: ${DATA_DIR_VARIABLE}, or {DATA_DIR})", "DIR")


def directory_of(args: Args) -> Path:
    """Return the data directory, and make it the default for this process and those that it starts."""
    directory = Path(args.text("data-dir") or data_dir()).absolute()
    os.environ[DATA_DIR_VARIABLE] = str(directory)
    return directory


@contextmanager
def as_owner(directory: Path) -> Iterator[None]:
    """Create the directory if needed, and act as its owner. Raises UserFacingError for an OSError.

    The agent can then read the new files, and root follows no symbolic link that the agent's user has planted.
    """
    uid = os.geteuid()
    gid = os.getegid()
    try:
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        owner = directory.stat()
        if uid == 0:
            os.setegid(owner.st_gid)
            os.seteuid(owner.st_uid)
        elif uid != owner.st_uid:
            raise CliError(f"{directory} belongs to another user: run this as root, or choose another -data-dir")
        yield
    except OSError as error:
        raise CliError(f"cannot set up {directory}: {error}") from None
    finally:
        os.seteuid(uid)
        os.setegid(gid)
