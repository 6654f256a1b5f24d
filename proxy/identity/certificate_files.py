"""Helpers for certificate and key files: change detection, and rejection of encrypted keys."""

import os


def file_stamp(path: str) -> tuple[object, ...]:
    """Return a value that changes when a file is written or replaced, or the error if it cannot be read."""
    try:
        info = os.stat(path)
    except OSError as error:
        return path, error.errno
    return path, info.st_ino, info.st_size, info.st_mtime_ns


def no_password() -> str:
    """Raise ValueError for an encrypted key, for which OpenSSL would otherwise prompt on the terminal."""
    raise ValueError("the key is encrypted: store it without a passphrase, readable only by its owner")
