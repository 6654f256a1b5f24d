"""The exact text of times, which is stored and compared."""

from datetime import UTC, datetime

import pytest

from raftstate.model.values.times import format_time


@pytest.mark.parametrize(
    ("at", "timespec", "text"),
    [
        (0, "seconds", "1970-01-01T00:00:00Z"),
        (1.999, "seconds", "1970-01-01T00:00:01Z"),
        (1, "milliseconds", "1970-01-01T00:00:01.000Z"),
        (1.9999, "milliseconds", "1970-01-01T00:00:01.999Z"),
        (1, "auto", "1970-01-01T00:00:01Z"),
        (1.5, "auto", "1970-01-01T00:00:01.500000Z"),
        (datetime(1, 1, 1, tzinfo=UTC), "seconds", "0001-01-01T00:00:00Z"),
        (datetime.fromisoformat("2026-01-02T00:30:00.9+01:00"), "seconds", "2026-01-01T23:30:00Z"),
    ],
)
def test_a_time_is_formatted_in_utc(at, timespec, text: str) -> None:
    assert format_time(at, timespec) == text
