"""Generates the ``Date`` header for responses that lack one."""

import time
from email.utils import formatdate

_latest = (0, b"")
"""The cached header line, and the second for which it is valid."""


def date_line() -> bytes:
    """Return the ``Date`` header line for the current time (RFC 9110, section 5.6.7), including CRLF."""
    global _latest
    now = int(time.time())
    second, line = _latest
    if second != now:
        line = b"date: " + formatdate(now, usegmt=True).encode() + b"\r\n"
        _latest = (now, line)
    return line
