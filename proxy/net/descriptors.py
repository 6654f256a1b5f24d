"""The open file descriptor limit. Each connection needs a descriptor, and the default limit is usually 1,024."""

from __future__ import annotations

import errno
import logging
import resource

log = logging.getLogger("lictor.proxy")

RESOURCE_ERRORS = frozenset((errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EADDRNOTAVAIL))
"""Connection errors that mean that this process or host is out of resources, and are not the peer's fault."""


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
