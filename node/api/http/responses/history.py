"""The responses of ``/v1/history``."""

from typing import Any

from node.backend.protocol.audit_log_rpcs import Actor
from node.backend.protocol.history_rpcs import Obstacle
from raftstate.model.wire import Wire


class HistoryChange(Wire, frozen=True):
    """The change of one object."""

    object: str
    """``KIND/NAME``."""
    action: str
    before: dict[str, Any] | None = None
    after: dict[str, Any] | None = None
    """The fields, as in a file for ``lictor apply``."""
    diff: list[str] = []
    """Lines for people. Each begins with ``-``, ``+`` or a space."""
    withheld: str = ""
    """Why values are missing: ``not-kept``, ``purged``, ``private-key`` or ``too-large``."""
    node: str = ""
    instance: str = ""
    detail: str = ""
    """A check's output, an instance's address, or the reason for a canary's state."""
    note: str = ""
    """Why values are missing, in words."""
    can_undo: bool = False
    """In a listing: whether it has an old value that the token may restore."""
    id: str = ""
    """In a listing: the ID of its write, which may be one of several in its entry."""
    time: str = ""
    """When it happened, if it could be written only later, like the loss of the quorum."""


class HistoryEntry(Wire, frozen=True):
    """A write, or all writes of one command."""

    index: int
    time: str
    actor: Actor
    changes: list[HistoryChange]
    omitted: int
    """The number of further changes."""
    can_undo: bool
    """Whether it has old values to restore. A later change may still prevent that."""
    id: str = ""
    """Unlike the index, it is valid only in this cluster."""
    has_others: bool = False
    """Whether it has also changed objects that do not match the filters."""
    lost: Obstacle | None = None
    lost_count: int = 0
    """The first of its deletions that cannot be undone, and their number."""
    imported: bool = False
    """Whether a migration or an import made it."""


class HistoryGap(Wire, frozen=True):
    """A period from which writes may be missing. Without ``since``, it has no beginning."""

    since: str
    until: str
    reason: str
    last_index: int = 0
    """No write with a higher index is missing because of it."""


class HistoryListing(Wire, frozen=True):
    """Entries, the newest first."""

    entries: list[HistoryEntry]
    more: bool
    gaps: list[HistoryGap]
    keeps_values: bool
    restricted: bool
    """Whether the token lacks any read permission. It does not tell whether something was hidden."""
    next_before: int = 0
    """With ``more``: the ``before`` of the next page."""


class DeletionForecast(Wire, frozen=True):
    """What the history would keep of a deletion."""

    keeps_values: bool
    lost: list[Obstacle]
    """The first of the objects that it would not keep even then."""
    lost_count: int


class UndoResult(Wire, frozen=True):
    """What an undo would do, or has done. Both lists have only the first items."""

    changes: list[HistoryChange]
    obstacles: list[Obstacle]
    created: int
    updated: int
    deleted: int
    obstacle_count: int
    restricted: bool
    """See `HistoryListing`. An undo leaves alone what the token may not read."""
    operation: str = ""
    """Set if something was written. ``/v1/history?operation=`` finds its entry."""
    reviewed: int = 0
    """Send it with the ``PUT``, and no object is written that this plan does not cover."""
    skipped: list[Obstacle] = []
    """What is left alone, such as a key that a session held. Unlike ``obstacles``, it does not prevent the undo."""
    skipped_count: int = 0
    kinds: list[str] = []
    """The kinds of all changed objects, such as ``intention``."""
