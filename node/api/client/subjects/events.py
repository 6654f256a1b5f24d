"""User events."""

from typing import cast

from node.api.client.subject import Params, Read, Subject, quote, require_utf8
lazy from node.api.client.results import Event


class Events(Subject):
    """``api.events``."""

    def recent(self) -> Read[list[Event]]:
        """The events that the agent remembers."""
        return self._read("/v1/event/list")

    def fire(self, name: str, payload: bytes | None, filters: Params) -> Event:
        """Send an event to the agents that match ``filters``."""
        require_utf8(name)
        return cast("Event", self._call("PUT", f"/v1/event/fire/{quote(name)}", payload, filters))
