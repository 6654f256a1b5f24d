"""Linux system calls that ``os`` lacks in a Python built for an old glibc, as in the bundle. All raise OSError."""

import os
lazy import ctypes

_MFD_CLOEXEC = 1
_SYS_PIDFD_OPEN = 434


def memfd_create(name: str) -> int:
    """Open a new file in memory, which child processes do not inherit."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    return _call_libc("memfd_create", name.encode(), _MFD_CLOEXEC)


def pidfd_open(pid: int) -> int:
    """Open a descriptor that becomes readable when a process exits."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return _call_libc("syscall", _SYS_PIDFD_OPEN, pid, 0)


def _call_libc(function: str, *arguments: int | bytes) -> int:
    result: int = ctypes.CDLL(None, use_errno=True)[function](*arguments)
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result
