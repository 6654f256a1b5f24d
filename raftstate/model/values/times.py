"""RFC 3339 times, as they appear in user input and stored rows. Pure."""

from datetime import UTC, datetime
from typing import Literal


def format_time(at: float | datetime, timespec: Literal["seconds", "milliseconds", "auto"] = "seconds") -> str:
    """Format seconds since the epoch, or a time with a zone, as in ``2026-01-02T03:04:05Z``.

    Further digits are cut off. ``auto`` gives microseconds, unless they are zero.
    """
    moment = datetime.fromtimestamp(at, UTC) if isinstance(at, int | float) else at.astimezone(UTC)
    return moment.isoformat(timespec=timespec).replace("+00:00", "Z")


def parse_time(text: str) -> float:
    """Parse an RFC 3339 time into seconds since the epoch. Raises ValueError.

    A time without a zone is UTC, and a date without a time means the end of that day.
    """
    moment = datetime.fromisoformat(text)
    at = (moment if moment.tzinfo is not None else moment.replace(tzinfo=UTC)).timestamp()
    return at + 86_400.0 if text == moment.date().isoformat() else at


def expiry_date(expires: float) -> str:
    """Format the expiry of a certificate or a token."""
    return f"{datetime.fromtimestamp(expires, UTC):%Y-%m-%d %H:%M} UTC"
