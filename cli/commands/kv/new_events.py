"""Selects the user events that a watch has not handled yet. Pure.

The agent lists the last events of the whole cluster, including those from before a watch's start. An index cannot
tell which of them are new, because restoring a snapshot removes recent events and brings back old ones. So a watch
remembers the IDs that it has seen, and skips an unknown event that was fired before its start.
"""

from collections.abc import Mapping, Sequence
from typing import Any

IDS_MAX = 65_536
"""The oldest IDs beyond this number are forgotten. Only a restore could list their events again."""
_AGE = "AgeSeconds"
_IS_FOR_OTHERS = "IsForOtherNodes"

Event = Mapping[str, Any]


class NewEvents:
    """The position of one watch. Its times are in seconds, on one monotonic clock."""

    def __init__(self, started_at: float, *, begins_with_list: bool = False) -> None:
        """``begins_with_list``: whether the first result also has the events from before ``started_at``."""
        self._started_at = started_at
        self._begins_with_list = begins_with_list
        self._is_first = True
        self._knows_list = False
        """Whether it has seen the list under the watch's current query and token."""
        self._seen: dict[str, None] = {}
        """In the order of their arrival."""

    def expect_other_list(self) -> None:
        """Prepare for a changed query or token, which may reveal old events."""
        self._knows_list = False

    def take(self, listed: Sequence[Event], now: float) -> list[Event] | None:
        """Return the handler's input for a response to ``event/list?for-watch``; None if it must not run.

        As in Consul, a handler runs once at the start, even without events.
        """
        unseen = [event for event in listed if event["ID"] not in self._seen]
        self._remember(unseen)
        # An event for other nodes is remembered too, because it would match once its service is registered here.
        new = [event for event in unseen if not event.get(_IS_FOR_OTHERS) and not self._is_too_old(event, now)]
        was_first = self._is_first
        self._is_first = False
        self._knows_list = True
        if not new and not was_first:
            return None
        return [{name: value for name, value in event.items() if name not in (_AGE, _IS_FOR_OTHERS)} for event in new]

    def _is_too_old(self, event: Event, now: float) -> bool:
        if self._is_first and self._begins_with_list:
            return False
        age_s: float | None = event.get(_AGE)
        if age_s is None:  # from Consul, or stored without its time
            return not self._knows_list
        return now - age_s < self._started_at

    def _remember(self, events: Sequence[Event]) -> None:
        self._seen |= dict.fromkeys(event["ID"] for event in events)
        while len(self._seen) > IDS_MAX:
            del self._seen[next(iter(self._seen))]
