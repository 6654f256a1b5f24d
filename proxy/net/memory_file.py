"""Exposes in-memory keys as files, because the ssl module can only load files."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
lazy import tempfile  # slow to import, and Linux does not need it

from proxy.net.syscalls import memfd_create


@contextmanager
def memory_file(data: bytes) -> Iterator[str]:
    """Write data to a file that no other process can open; yields its path."""
    if os.uname().sysname == "Linux":
        descriptor = memfd_create("pem")
        try:
            os.write(descriptor, data)
            yield f"/proc/self/fd/{descriptor}"
        finally:
            os.close(descriptor)
        return
    with tempfile.TemporaryDirectory() as directory:  # 0700, and mkstemp makes 0600
        descriptor, path = tempfile.mkstemp(dir=directory)
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
        yield path
