"""The history of changes, and undo."""

from typing import cast

from node.api.client.subject import Params, Read, Subject
lazy from node.api.client.results import HistoryListing, ImportStart, Purged, UndoResult

SEARCH_S = 35.0
UNDO_S = 900.0
"""How long a search or a purge may take, and the undo of a large tree."""


class History(Subject):
    """``api.history``."""

    def entries(self, filters: Params) -> Read[HistoryListing]:
        """The newest changes."""
        return self._read("/v1/history", filters)

    def undo_plan(self, write: str, params: Params) -> Read[UndoResult]:
        """What undoing a write would do."""
        return self._read(f"/v1/history/undo/{write}", params)

    def undo(self, write: str, params: Params) -> UndoResult:
        """Undo a write."""
        return cast("UndoResult", self._call("PUT", f"/v1/history/undo/{write}", params=params, takes_s=UNDO_S))

    def restore_plan(self, params: Params) -> Read[UndoResult]:
        """What returning objects to a time would do."""
        return self._read("/v1/history/restore", params)

    def restore(self, params: Params) -> UndoResult:
        """Return objects to a time."""
        return cast("UndoResult", self._call("PUT", "/v1/history/restore", params=params, takes_s=UNDO_S))

    def purge(self, selector: Params) -> Purged:
        """Remove old values from all servers."""
        return cast("Purged", self._call("PUT", "/v1/history/purge", params=selector, takes_s=SEARCH_S))

    def import_start(self) -> Read[ImportStart]:
        """The index after which an import keeps the cluster's changes."""
        return self._read("/v1/history/import")

    def mark_import_start(self, *, overwrites: bool) -> ImportStart:
        """Record that index, unless it is recorded."""
        params = {"overwrite": "true"} if overwrites else {}
        return cast("ImportStart", self._call("PUT", "/v1/history/import", params=params, takes_s=SEARCH_S))
