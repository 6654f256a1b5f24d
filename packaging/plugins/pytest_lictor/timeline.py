"""What a test did to its mesh, and which calls failed meanwhile."""

import time
from collections import Counter
from itertools import groupby
from typing import NamedTuple, override

_ERRORS_SHOWN = 5


class _Event(NamedTuple):
    at: float
    is_failed_call: bool
    text: str


class Timeline:
    """Events in order. Any thread may add one."""

    def __init__(self) -> None:
        self._events: list[_Event] = []

    def add(self, text: str, *, is_failed_call: bool = False) -> None:
        """Record that something happens now."""
        self._events.append(_Event(time.monotonic(), is_failed_call, text))

    def clear(self) -> None:
        self._events.clear()

    @override
    def __str__(self) -> str:
        """List the events. The failed calls between two others are counted by their error."""
        events = list(self._events)
        lines = []
        for are_failed_calls, group in groupby(events, key=lambda event: event.is_failed_call):
            shown = list(group)
            if are_failed_calls:
                shown = _counted(shown)
            lines += [f"{event.at - events[0].at:7.2f} s  {event.text}" for event in shown]
        return "\n".join(lines)


def _counted(calls: list[_Event]) -> list[_Event]:
    first_at = {call.text: call.at for call in reversed(calls)}
    common = Counter(call.text for call in calls).most_common(_ERRORS_SHOWN)
    events = sorted(_Event(first_at[text], True, f"  {count} failed: {text}") for text, count in common)
    if others := len(calls) - sum(count for _, count in common):
        events.append(_Event(calls[-1].at, True, f"  {others} failed with other errors"))
    return events
