"""Watches the process that owns a network namespace."""

import errno
import os

from proxy.net.syscalls import pidfd_open
from proxy.transparent.errors import NamespaceError


def watch_exit(pid: int) -> int:
    """Open a descriptor that becomes readable when a process exits. Raises NamespaceError, OSError."""
    try:
        return pidfd_open(pid)
    except OSError as error:
        if error.errno not in (errno.ENOSYS, errno.EPERM):  # the call itself needs no permission
            raise
        raise NamespaceError(
            f"the system call pidfd_open is unavailable on this host (Linux {os.uname().release}): "
            "use Linux 5.3 or later, and allow the call in any seccomp filter"
        ) from None
