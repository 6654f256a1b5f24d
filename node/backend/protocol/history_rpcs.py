"""The records of the history, as they are stored and sent, and the RPCs that read and purge them."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from msgspec.structs import replace

from node.backend.protocol.audit_log_rpcs import Actor
from node.backend.protocol.declarations import (
    OPERATOR_WRITE,
    SLOW_S,
    Callers,
    OperatorRpc,
    Params,
    Retry,
    Reveals,
    Spec,
)
from raftstate.model.rows.jwt import JwtRequirement
from raftstate.model.wire import Wire

# The kinds of objects. A configuration entry has its own kind, such as ``service-router``.
KEY = "key"
INTENTION = "intention"
ENTRY_JWT = "service-intentions"
POLICY = "policy"
ROLE = "role"
SERVICE = "service"
CHECK = "check"
CANARY = "canary"
SNAPSHOT = "snapshot"
EVENT_KINDS = frozenset({SERVICE, CHECK, CANARY, SNAPSHOT})
"""These changes have no values, and cannot be undone."""

# Actions. That of a check is its new status, and that of a canary its new state.
CREATED = "created"
UPDATED = "updated"
DELETED = "deleted"
REGISTERED = "registered"
DEREGISTERED = "deregistered"
RESTORED = "restored"

# Why a change lacks values.
NOT_KEPT = "not-kept"
PURGED = "purged"
PRIVATE_KEY = "private-key"
TOO_LARGE = "too-large"
WITHHELD = {
    NOT_KEPT: "the cluster did not keep old values at that time",
    PURGED: "its values were purged",
    PRIVATE_KEY: "a value with a private key is never kept",
    TOO_LARGE: "its values do not fit into this listing; ask for fewer changes",
}
ENTRIES_MAX = 1000

Position = tuple[int, int]
"""A record's index and part."""
END: Position = (2**63, 0)


class RowChange(msgspec.Struct, array_like=True, gc=False):
    """What a write did to one row."""

    kind: str
    name: str
    action: str
    before: Any = None
    after: Any = None
    """The rows of the state. Once decoded, they are built-in types."""
    withheld: str = ""
    services: tuple[str, ...] = ()
    """Those in whose timelines it appears; ``*`` for all."""
    node: str = ""
    instance: str = ""
    detail: str = ""
    """A check's output, an instance's address, or the reason for a canary's state."""

    @property
    def object(self) -> str:
        """``KIND/NAME``, as in the audit log."""
        return f"{self.kind}/{self.name}"

    @property
    def is_restorable(self) -> bool:
        """Whether enough was kept to revert it."""
        is_known = self.action == CREATED or self.before is not None
        return self.kind not in EVENT_KINDS and is_known and self.withheld not in (NOT_KEPT, PURGED)


def row_change(kind: str, name: str, old: Any, new: Any, services: tuple[str, ...] = ()) -> RowChange:
    """Return the creation, update or deletion of a row."""
    if old is None:
        return RowChange(kind, name, CREATED, old, new, "", services)
    return RowChange(kind, name, DELETED if new is None else UPDATED, old, new, "", services)


class WriteRecord(msgspec.Struct, array_like=True, gc=False):
    """The changes of one write, or a part of them."""

    index: int
    time: str
    actor: str
    """An `Actor` in JSON; empty if it is unknown."""
    changes: list[RowChange]
    """Keys come last, and only they are in parts after the first."""
    operation: str = ""
    number: int = 0
    """See `raftstate.model.values.operations`."""
    canary: str = ""
    """The service whose rollout made the write."""
    part: int = 0
    has_next_part: bool = False

    @property
    def position(self) -> Position:
        return self.index, self.part

    @property
    def is_first(self) -> bool:
        """Whether its write or operation has no earlier record."""
        return self.number <= 1 and not self.part


class Gap(Wire, frozen=True):
    """Writes that may be missing: those after one index, up to another. Times are seconds since the epoch."""

    after_index: int
    last_index: int
    since: float
    until: float
    reason: str


class Selector(msgspec.Struct, frozen=True):
    """Selects the changes that match all fields that are set."""

    objects: tuple[str, ...] = ()
    prefix: str = ""
    service: str = ""
    kinds: tuple[str, ...] = ()
    is_exact: bool = False
    """Whether to leave out the intentions of a ``service-intentions`` entry in ``objects``."""


class Entry(msgspec.Struct):
    """A write, or all writes of an operation, with the changes that the caller may read."""

    index: int
    time: str
    actor: Actor
    changes: list[RowChange] = []
    omitted: int = 0
    can_undo: bool = False


class Entries(msgspec.Struct, frozen=True):
    """The result of `ListHistory`, the newest first."""

    entries: list[Entry] = []
    more: bool = False
    gaps: list[Gap] = []
    keeps_values: bool = False


class ListHistory(OperatorRpc[Entries], frozen=True):
    """Return the newest entries that the token may read."""

    spec = Spec("history.list", Callers.DATACENTERS, None, Retry.SAFE, True, SLOW_S, Reveals.NOTHING)
    token: str = ""
    selector: Selector = Selector()
    operation: str = ""
    since: float = 0.0
    until: float = 0.0
    """Both in seconds since the epoch; 0 for no limit."""
    limit: Annotated[int, msgspec.Meta(ge=1, le=ENTRIES_MAX)] = 50
    stale: bool = False
    """Whether any server may respond, and not only the leader."""

    @classmethod
    def spec_for(cls, params: Params) -> Spec:
        return replace(cls.spec, on_leader=not params.get("stale"))


class Reversal(msgspec.Struct, array_like=True, gc=False):
    """How to revert one change: from the ``current`` row to the ``target``. None stands for no row."""

    kind: str
    name: str
    current: Any
    target: Any


class Obstacle(Wire, frozen=True):
    """Why the change of an object cannot be reverted."""

    object: str
    reason: str


class UndoCursor(msgspec.Struct, frozen=True):
    """The last record that a plan has covered."""

    position: Position
    number: int
    operation: str


class UndoPage(msgspec.Struct):
    """A part of the plan to revert a write. It omits the objects that are already as they were."""

    reversals: list[Reversal] = []
    obstacles: list[Obstacle] = []
    entry_jwts: dict[str, JwtRequirement | None] = {}
    """The top-level JWT that each affected ``service-intentions`` entry must have afterwards."""
    next: UndoCursor | None = None


class PlanUndo(OperatorRpc[UndoPage], frozen=True):
    """Compare the changes of a write, as far as the token may read them, with the current state."""

    spec = Spec("history.plan_undo", Callers.DATACENTERS, None, Retry.SAFE, True, SLOW_S, Reveals.NOTHING)
    token: str = ""
    index: int = 0
    cursor: UndoCursor | None = None


class Purged(Wire, frozen=True):
    """The servers that have removed the values, and those that will when they catch up."""

    servers: list[str]
    pending: list[str]


class PurgeHistory(OperatorRpc[Purged], frozen=True):
    """Remove the old values of the selected objects from all servers."""

    spec = Spec("history.purge", Callers.DATACENTERS, OPERATOR_WRITE, Retry.IDEMPOTENT, True, SLOW_S)
    selector: Selector = Selector()


class Coverage(msgspec.Struct, frozen=True):
    """What one server's history lacks."""

    gaps: list[Gap]
    evicted: dict[str, Gap]
    """By stream."""
    purge_index: int


class GetHistoryCoverage(OperatorRpc[Coverage], frozen=True):
    """Wait until a server has stored its history up to an index."""

    spec = Spec("history.coverage", Callers.SERVERS, OPERATOR_WRITE, Retry.SAFE)
    index: int = 0


class CopyHistory(OperatorRpc[list[tuple[str, WriteRecord]]], frozen=True):
    """Return the newest records in a range, each with its stream."""

    spec = Spec("history.copy", Callers.SERVERS, OPERATOR_WRITE, Retry.SAFE)
    after_index: int = 0
    before: Position = END
