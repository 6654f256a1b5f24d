"""Writes the files that a user names as a command's output. A device or a pipe is written to, and never replaced."""

import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from cli.errors import CliError
from node.host.files import is_stream, replace_file, sync_directory


def write_output(
    path: Path, chunks: Iterable[bytes], *, mode: int | None = None, check: Callable[[Path], None] | None = None
) -> None:
    """Write a file. Raises UserFacingError.

    With a ``mode``, a regular file is replaced atomically and durably. Otherwise it is overwritten, and keeps its
    permissions and links. ``check`` gets a temporary copy first, and may raise an error to leave ``path`` alone.
    """
    try:
        if mode is not None and not is_stream(path):
            replace_file(path, chunks, mode, check)
            sync_directory(path.parent)
        elif check is None:
            with path.open("wb") as output:
                output.writelines(chunks)
        else:
            with tempfile.NamedTemporaryFile(prefix="lictor-") as copy:
                copy.writelines(chunks)
                copy.seek(0)  # this also flushes it
                check(Path(copy.name))
                with path.open("wb") as output:
                    shutil.copyfileobj(copy, output)
    except OSError as error:
        raise CliError(f"cannot write {path}: {error.strerror}") from None


def write_secret(path: Path, data: bytes) -> None:
    """Write a file that only its owner can read, and create its directory. Raises UserFacingError."""
    with suppress(OSError):  # the write reports it
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    write_output(path, [data], mode=0o600)


def is_stdout(path: Path) -> bool:
    """Whether a path names standard output, where a message would corrupt the file."""
    try:
        return os.path.samestat(path.stat(), os.fstat(sys.stdout.fileno()))
    except OSError, ValueError:
        return False
