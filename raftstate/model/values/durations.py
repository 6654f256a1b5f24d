"""Go's duration strings, as Consul's API writes and reads them.

Source: Go's ``time.ParseDuration`` and ``Duration.String``. A bare number means nanoseconds.
"""

import re

from raftstate.model.values.input_warnings import warn, warn_if_lenient

_UNIT_S = {"ns": 1e-9, "us": 1e-6, "µs": 1e-6, "μs": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0}
_DURATION = re.compile(r"[+-]?(?:(?:\d+\.?\d*|\.\d+)(?:ns|us|µs|μs|ms|s|m|h))+", re.ASCII)
_PART = re.compile(r"(\d+\.?\d*|\.\d+)(ns|us|µs|μs|ms|s|m|h)", re.ASCII)
_NUMBER = re.compile(r"[+-]?(?:\d+\.?\d*|\.\d+)", re.ASCII)
_MAX_TEXT = 64
_SECONDS_BELOW, _NANOSECONDS_FROM = 1000, 100_000_000
"""A bare number below the lower limit is read as seconds, and one at or above the upper limit as nanoseconds.

A number in between is ambiguous.
"""
_NANOSECONDS_PER_MS = 1_000_000


def parse_duration_s(value: str | int | float) -> float:
    """Return a duration in seconds.

    A string is in Go's format (``1h30m``, ``15.0s``, ``0``); a number is nanoseconds.

    Raises :class:`ValueError`, which quotes the input.
    """
    if isinstance(value, bool):
        raise ValueError(f"invalid duration {value!r}")
    if isinstance(value, int | float):
        seconds = value / 1e9
        if seconds != seconds or seconds in (float("inf"), float("-inf")):
            raise ValueError(f"invalid duration {value!r}")
        return seconds
    text = value.strip()
    if text in ("", "0", "+0", "-0"):
        return 0.0
    if len(text) <= _MAX_TEXT and _NUMBER.fullmatch(text):
        raise ValueError(f'{text} has no unit: write "{text}s" or "{text}ms"')
    if len(text) > _MAX_TEXT or not _DURATION.fullmatch(text):
        raise ValueError(f"invalid duration {value[:_MAX_TEXT]!r}: write it as 10s, 1m30s or 500ms")
    total = sum(float(number) * _UNIT_S[unit] for number, unit in _PART.findall(text))
    return -total if text[0] == "-" else total


def stored_duration_s(value: str | int | float) -> float:
    """Parse a duration that is already stored, and so needs no warnings.

    Like `parse_duration_s`, except that a number below 1000 is seconds, as in Consul's LockDelay.
    """
    if isinstance(value, str | bool) or not abs(value) < _SECONDS_BELOW:
        return parse_duration_s(value)
    return float(value)


def input_duration_s(value: str | int | float) -> float:
    """Parse a duration from user input like `stored_duration_s`, and check for a forgotten unit.

    A number between 1000 and 100,000,000 (0.1 s in nanoseconds) is ambiguous. If it is a whole number of
    milliseconds, as Go clients send, it is accepted with a warning. Any other number in that range is rejected,
    because it was probably meant in another unit. Raises :class:`ValueError`.
    """
    seconds = stored_duration_s(value)
    if not isinstance(value, str) and _SECONDS_BELOW <= abs(value) < _NANOSECONDS_FROM:
        warning = f"the duration {value} has no unit and is read as nanoseconds ({format_duration(seconds)})"
        if value % _NANOSECONDS_PER_MS == 0:
            warn(warning)
        elif not warn_if_lenient(warning):
            raise ValueError(f'{value} has no unit: write "{value}s" or "{value}ms"')
    return seconds


def format_duration(seconds: float) -> str:
    """Return Go's form of a duration: ``72h0m0s``, ``10s``, ``1.5s``, ``250ms``, ``0s``."""
    nanos = round(abs(seconds) * 1e9)
    sign = "-" if seconds < 0 else ""
    if nanos == 0:
        return "0s"
    if nanos < 1_000:
        return f"{sign}{nanos}ns"
    if nanos < 1_000_000:
        return f"{sign}{_trim(nanos, 1_000)}µs"
    if nanos < 1_000_000_000:
        return f"{sign}{_trim(nanos, 1_000_000)}ms"
    minutes, rest = divmod(nanos, 60_000_000_000)
    hours, minutes = divmod(minutes, 60)
    tail = f"{_trim(rest, 1_000_000_000)}s"
    if hours:
        return f"{sign}{hours}h{minutes}m{tail}"
    return f"{sign}{minutes}m{tail}" if minutes else f"{sign}{tail}"


def _trim(nanos: int, unit: int) -> str:
    whole, rest = divmod(nanos, unit)
    digits = f"{rest:0{len(str(unit)) - 1}d}".rstrip("0")
    return f"{whole}.{digits}" if digits else str(whole)
