"""The records of the history, as they are stored and sent, and the RPCs that read and purge them."""

from hashlib import blake2b
from typing import Annotated, Any, override

import msgspec
from msgspec.structs import replace

from node.backend.protocol.audit_log_rpcs import Actor
from node.backend.protocol.declarations import (
    OPERATOR_READ,
    OPERATOR_WRITE,
    SLOW_S,
    Callers,
    OperatorRpc,
    Params,
    Retry,
    Reveals,
    Spec,
)
from raftstate.model.rows.catalog import Check, Node, ServiceInstance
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
QUERY = "prepared-query"
NODE = "node"
TOKEN = "token"  # noqa: S105 - a name
AUTH_METHOD = "auth-method"
BINDING_RULE = "binding-rule"
JOIN_TOKEN = "join-token"  # noqa: S105 - a name
PEERING = "peering"
SETTING = "setting"
ACTION = "action"
RAFT = "raft"
CA = "ca"
EVENT = "event"
REVOCATION = "revocation"
EVENT_KINDS = frozenset({NODE, CHECK, CANARY, SNAPSHOT, ACTION, RAFT, CA, EVENT})
"""These changes have no values, and a plan does not revert them."""
UNKEPT_KINDS = frozenset({TOKEN, AUTH_METHOD, BINDING_RULE, JOIN_TOKEN, PEERING, SETTING, REVOCATION})
"""These changes have no values, and a plan reports that it cannot revert them."""


# Actions. That of a check is usually its new status, and that of a canary its new state.
CREATED = "created"
UPDATED = "updated"
DELETED = "deleted"
REGISTERED = "registered"
DEREGISTERED = "deregistered"
RESTORED = "restored"
AUTOMATIC = "automatic"
CREATIONS = (CREATED, REGISTERED)
DELETIONS = (DELETED, DEREGISTERED)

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
# The more specific causes of `NOT_KEPT`.
LOCKED = "locked"
VAULT = "vault"
IMPORTED = "imported"
BOUND = "bound"
FORBIDDEN = "forbidden"
TOO_EARLY = "too-early"
CAUSES = {
    LOCKED: "a value is not kept while a session holds its lock",
    VAULT: "the values that Vault writes are not kept",
    IMPORTED: "a migration or an import brought it in, so its history starts there",
    BOUND: "a query with its own token or session is not kept",
    FORBIDDEN: "its old values need write permission",
    TOO_EARLY: "its old values need a token that was created before the change, or acl:write",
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
    cause: str = ""
    """One of `CAUSES`."""
    can_undo: bool = False
    id: str = ""
    """Both are set only in listings, which may omit the values and join several writes."""
    time: float | None = None
    """When it happened, in seconds since the epoch, if it could be written only later."""

    @property
    def object(self) -> str:
        """``KIND/NAME``, as in the audit log."""
        return f"{self.kind}/{self.name}"

    @property
    def note(self) -> str:
        """Why it lacks values; empty if it has them, or if its kind has none."""
        return CAUSES.get(self.cause) or WITHHELD.get(self.withheld, "")

    @property
    def obstacle(self) -> str:
        """Why what was kept is not enough to revert it; empty if it is."""
        if self.kind in EVENT_KINDS or self.kind in UNKEPT_KINDS:
            return f"the history keeps no copy of any {self.kind.replace('-', ' ')}"
        if self.withheld in (NOT_KEPT, PURGED) and self.cause != LOCKED:
            return self.note
        if self.kind == SERVICE and not (self.before or self.after):
            return "the history keeps no copy of an instance that an agent manages"
        return self.note if self.before is None and self.action not in CREATIONS else ""


def row_change(kind: str, name: str, old: Any, new: Any, services: tuple[str, ...] = ()) -> RowChange:
    """Return the creation, update or deletion of a row."""
    if old is None:
        return RowChange(kind, name, CREATED, old, new, "", services)
    return RowChange(kind, name, DELETED if new is None else UPDATED, old, new, "", services)


class Registration(Wire, frozen=True):
    """The value of an instance without an agent. One that was deregistered has what was removed with it."""

    service: ServiceInstance
    node: Node | None = None
    checks: tuple[Check, ...] = ()

    @property
    def modify_index(self) -> int:
        return self.service.modify_index


class WriteRecord(msgspec.Struct, array_like=True, gc=False):
    """The changes of one write, or a part of them."""

    index: int
    time: str
    actor: str
    """An `Actor` in JSON; empty if it is unknown."""
    changes: list[RowChange]
    """Only keys are in parts after the first."""
    operation: str = ""
    number: int = 0
    """See `raftstate.model.values.operations`."""
    canary: str = ""
    """The service whose rollout made the write."""
    part: int = 0
    has_next_part: bool = False
    newer_changes: tuple[RowChange, ...] = ()
    changes_since_0_10: tuple[RowChange, ...] = ()
    """Both only in old files: see `node.observability.history.older`."""
    is_import: bool = False
    """Whether a migration or an import made the write. Up to 0.13.0, only `IMPORTED` shows that."""

    @property
    def id(self) -> str:
        """The index with a check value, so that it names no other write in another cluster or after a recovery."""
        check = blake2b(f"{self.index} {self.time} {self.operation}".encode(), digest_size=4).hexdigest()
        return f"{self.index}-{check}"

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
    search: str = ""
    """A part of ``KIND/NAME``, in lower case."""


class Obstacle(Wire, frozen=True):
    """Why the change of an object cannot be reverted."""

    object: str
    reason: str


class Entry(msgspec.Struct):
    """A write, or all writes of an operation, with the changes that the caller may read."""

    index: int
    time: str
    actor: Actor
    changes: list[RowChange] = []
    omitted: int = 0
    can_undo: bool = False
    id: str = ""
    has_others: bool = False
    """Whether it has also changed objects that the token may read, but the selector does not match."""
    lost: Obstacle | None = None
    """The first deletion that cannot be undone."""
    lost_count: int = 0
    imported: bool = False


class Entries(msgspec.Struct, frozen=True):
    """The result of `ListHistory`, the newest first."""

    entries: list[Entry] = []
    more: bool = False
    gaps: list[Gap] = []
    keeps_values: bool = False
    next_before: int = 0
    """The ``before`` of the next page."""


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
    before: int = 0
    """If set, only writes with a lower index are listed."""
    author: str = ""
    """A part of the actor, as far as the token may see it, in lower case."""
    omits_values: bool = False

    @classmethod
    @override
    def spec_for(cls, params: Params) -> Spec:
        return replace(cls.spec, on_leader=not params.get("stale"))


class Reversal(msgspec.Struct, array_like=True, gc=False):
    """How to revert one change: from the ``current`` row to the ``target``. None stands for no row."""

    kind: str
    name: str
    current: Any
    target: Any


class UndoCursor(msgspec.Struct, frozen=True):
    """Where the next page of a plan begins."""

    position: Position
    """How many objects the earlier pages have covered, and how many there are."""
    number: int
    """The index at which the plan was made."""
    operation: str


class UndoPage(msgspec.Struct):
    """A part of a plan. It omits the objects that are already as they were."""

    reversals: list[Reversal] = []
    obstacles: list[Obstacle] = []
    entry_jwts: dict[str, JwtRequirement | None] = {}
    """The top-level JWT that each affected ``service-intentions`` entry must have afterwards."""
    next: UndoCursor | None = None
    index: int = 0
    """The index at which the plan was made."""
    point: int = 0
    """The index after which the reverted writes were made."""
    skipped: list[Obstacle] = []
    """What is left alone without preventing the rest of the plan, such as a key that a session held."""
    entry_metas: dict[str, dict[str, str]] = {}
    """The ``Meta`` that these ``service-intentions`` entries must keep, unless a reversal changes it."""


class PlanUndo(OperatorRpc[UndoPage], frozen=True):
    """Compare the selected objects with what they were at a point, as far as the token may read them."""

    spec = Spec("history.plan_undo", Callers.DATACENTERS, None, Retry.SAFE, True, SLOW_S, Reveals.NOTHING)
    token: str = ""
    index: int = 0
    """Without `is_restore`, the point is just before this write, and only its objects are selected."""
    cursor: UndoCursor | None = None
    id: str = ""
    """If set, the `WriteRecord.id` that the write at ``index`` must have."""
    selector: Selector = Selector()
    is_restore: bool = False
    """Whether the point is just after the write or else at ``time``, and all later writes are reverted."""
    time: float = 0.0
    reviewed: int = 0
    """The `UndoPage.index` of the plan that the user has seen. Every later write is a conflict."""


class HistoryStatus(Wire, frozen=True):
    """A server that cannot write its history."""

    server: str
    error: str


class GetHistoryStatus(OperatorRpc[list[HistoryStatus]], frozen=True):
    """Return the servers that cannot write their history."""

    spec = Spec("history.status", Callers.DATACENTERS, OPERATOR_READ, Retry.SAFE)
    local: bool = False


class Purged(Wire, frozen=True):
    """The servers that have removed the values, and those that will when they catch up."""

    servers: list[str]
    pending: list[str]


class PurgeHistory(OperatorRpc[Purged], frozen=True):
    """Remove the old values of the selected objects from all servers."""

    spec = Spec("history.purge", Callers.DATACENTERS, OPERATOR_WRITE, Retry.IDEMPOTENT, True, SLOW_S)
    selector: Selector = Selector()


class ImportStart(Wire, frozen=True):
    """Where the changes begin that an import must keep, and what keeps the history from showing them."""

    index: int
    """That of the first import, or the present one if there was none. It is 0 if the history cannot tell."""
    restored_index: int
    """That of the last restore of a backup; 0 if the history has none."""
    was_promoted: bool
    """Whether a promotion has chosen the primary, so that another datacenter may have the earlier history."""
    is_marked: bool = False
    """Whether ``index`` is stored in the replicated state."""
    overwritten_index: int = 0
    """That of the last import with ``-overwrite``; 0 if there was none since the last promotion."""


class GetImportStart(OperatorRpc[ImportStart], frozen=True):
    """Return the marker of the first import. Without a marker, derive it from the history."""

    spec = Spec("history.import_start", Callers.DATACENTERS, None, Retry.SAFE, True, SLOW_S, Reveals.NOTHING)


class MarkImportStart(OperatorRpc[ImportStart], frozen=True):
    """Like `GetImportStart`, and store the marker if its index is known."""

    spec = Spec("history.mark_import_start", Callers.DATACENTERS, OPERATOR_WRITE, Retry.IDEMPOTENT, True, SLOW_S)
    overwrites: bool = False
    """Whether the import overwrites all changes, which is recorded too."""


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
