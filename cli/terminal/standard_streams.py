"""Setup of stdin, stdout and stderr, so that output is either written completely or the command fails."""

import io
import os
import sys
from typing import TYPE_CHECKING, override

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer


class StdoutError(OSError):
    """Output could not be written, for example because the disk is full."""


class _StdoutFile(io.FileIO):
    @override
    def write(self, data: ReadableBuffer, /) -> int:
        try:
            return super().write(data)
        except BrokenPipeError:
            raise
        except OSError as error:
            raise StdoutError(error.errno, error.strerror) from None


def prepare_streams() -> None:
    """Set up the standard streams. Call this once, before anything is printed or opened."""
    _open_missing_streams()
    stdout = sys.stdout
    if not isinstance(stdout, io.TextIOWrapper):
        return
    stdout.reconfigure(errors="backslashreplace")  # a terminal may not be UTF-8
    if stdout is sys.__stdout__:
        # With PYTHONUNBUFFERED, Python's own stdout drops the rest of a partial write without an error. A buffered
        # writer retries it, and gets the error.
        stdout.flush()
        sys.stdout = io.TextIOWrapper(
            io.BufferedWriter(_StdoutFile(stdout.fileno(), "w", closefd=False)),
            stdout.encoding,
            stdout.errors,
            line_buffering=stdout.line_buffering or stdout.write_through,
        )


def discard_stdout() -> None:
    """Drop output that cannot be written. Otherwise Python reports the error again when it exits."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _open_missing_streams() -> None:
    """Point standard streams that the caller has closed at /dev/null.

    Otherwise the next file that is opened, such as a journal, reuses a stream's descriptor and receives its output.
    """
    for number, (name, mode) in enumerate((("stdin", "r"), ("stdout", "w"), ("stderr", "w"))):
        if getattr(sys, name) is None:
            if (descriptor := os.open(os.devnull, os.O_RDWR)) != number:
                os.dup2(descriptor, number)
                os.close(descriptor)
            setattr(sys, name, open(number, mode))  # noqa: SIM115 - for as long as the process lives
