"""Durations that are stored as numbers, rewritten with a unit.

Servers read a stored number as nanoseconds. In a file, a small number means seconds and an ambiguous one is rejected,
so an export has to spell out the unit to keep the meaning.
"""

from collections.abc import Mapping
from typing import Any

from node.config.input.entry_durations import map_durations
from raftstate.entries.schema import Duration
from raftstate.model.values.durations import format_duration, parse_duration_s
from raftstate.model.values.input_warnings import warn

_PLAUSIBLE_NS_MIN = 1_000_000


def with_units(kind: str, entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored entry in which every duration is a string with a unit."""
    return map_durations(kind, entry, _with_unit)


def warn_missing_units(kind: str, entry: Mapping[str, Any]) -> None:
    """Warn of stored durations so short that seconds or milliseconds were probably meant."""

    def check(number: Duration) -> None:
        if not isinstance(number, str) and 0 < number < _PLAUSIBLE_NS_MIN:
            warn(
                f"{kind} {entry['Name']!r}: the duration {number} is stored without a unit and means"
                f' {_with_unit(number)}. If that is wrong, write it again as "{number}s" or "{number}ms"'
            )

    map_durations(kind, entry, check)


def _with_unit(value: Duration) -> str:
    return value if isinstance(value, str) else format_duration(parse_duration_s(value))
