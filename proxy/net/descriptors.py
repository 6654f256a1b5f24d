"""The open file descriptor limit. Each connection needs a descriptor, and the default limit is usually 1,024."""

import errno
import logging
import os
import resource
import time

log = logging.getLogger("lictor.proxy")

RESOURCE_ERRORS = frozenset((errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EADDRNOTAVAIL))
"""Connection errors that mean that this process or host is out of resources, and are not the peer's fault."""
RECENT_S = 3.0
"""How long a failure to accept connections is reported. A process at its limit has a free descriptor now and then."""


class Exhaustion:
    """Whether this process has run out of descriptors, or of another resource that a connection needs."""

    def __init__(self) -> None:
        self._errno, self._until = 0, 0.0

    def record(self, error: OSError) -> None:
        """Record a failure to accept connections."""
        if error.errno in RESOURCE_ERRORS or error.errno == errno.ENOSPC:  # ENOSPC: the limit on epoll watches
            self._errno, self._until = error.errno or 0, time.monotonic() + RECENT_S

    def current(self) -> tuple[str, int]:
        """Return the error, or an empty string; and the open file limit if it has been reached, or else 0."""
        try:
            os.close(os.open(os.devnull, os.O_RDONLY))
        except OSError as error:
            self.record(error)
        if time.monotonic() >= self._until:
            return "", 0
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0] if self._errno == errno.EMFILE else 0
        return os.strerror(self._errno), limit


EXHAUSTION = Exhaustion()
"""The limits apply to the whole process, so all listeners share this."""


def raise_limit() -> int:
    """Raise this process's soft limit to its hard limit; return the previous soft limit.

    Give a child process the previous limit back (:func:`lower_limit`): programs that use ``select`` fail beyond
    1,024.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        except (OSError, ValueError) as error:
            log.warning("cannot raise the open file limit above %d: %s", soft, error)
    return soft


def lower_limit(soft: int) -> None:
    """Set the limit to ``soft``; for a child between fork and exec."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
