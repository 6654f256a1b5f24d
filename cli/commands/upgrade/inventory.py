"""Reads, through the HTTP API, the objects whose behavior an upgrade may change."""

from collections.abc import Iterator, Mapping
from typing import Any, cast

from cli.api.client import Api
from cli.errors import Rejected
from node.api.client.subject import Read
from raftstate.model.rows.new_defaults import NewDefault, undecided

_UNKNOWN_TO_RELEASE = (400, 404, 405, 501)
"""The statuses for a kind or an endpoint that the previous release does not have."""


class Inventory:
    """A cluster's objects. Each list is read once, when it is first needed. Reads raise UserFacingError."""

    def __init__(self, api: Api) -> None:
        self.api = api
        self._responses: dict[str, Any] = {}
        self.is_filtered = False
        """Whether ACLs hid objects from a list that was read."""

    def read[T](self, read: Read[T], *, takes_s: float = 0.0) -> T | None:
        """Return the body of a response; None if the cluster has no such objects."""
        path = read.path
        if path not in self._responses:
            try:
                response = read.send(takes_s=takes_s)
            except Rejected as error:
                if error.status not in _UNKNOWN_TO_RELEASE:
                    raise
                self._responses[path] = None
            else:
                self.is_filtered |= response.is_filtered
                self._responses[path] = response.json()
        return cast("T | None", self._responses[path])

    def entries(self, kind: str) -> Iterator[tuple[str, Mapping[str, Any]]]:
        """Yield the configuration entries of a kind, with their names."""
        return ((entry["Name"], entry) for entry in self.read(self.api.config.entries(kind)) or ())

    @property
    def recorded_defaults(self) -> list[str]:
        """The changed defaults that nodes of the previous release apply."""
        return self.read(self.api.operator.new_defaults()) or []

    @property
    def undecided_defaults(self) -> list[NewDefault]:
        """The defaults of new clusters that this one has neither adopted nor declined."""
        return undecided(self.recorded_defaults, dict(self.entries("mesh")).get("mesh"))
