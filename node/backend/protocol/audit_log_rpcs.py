"""The records of the audit log, and the RPCs that read it. The CLI imports this module too."""

from collections.abc import Iterable
from typing import Annotated, Any

import msgspec

from node.backend.protocol.callers import API, UNKNOWN, Caller
from node.backend.protocol.declarations import OPERATOR_READ, Callers, Need, OperatorRpc, Retry, Reveals, Spec
from raftstate.acl import READ
from raftstate.model.wire import Wire, consul_name

WRITE = "write"
RESTORE = "restore"
START = "start"
GAP = "gap"
REFUSAL = "refusal"
LOGIN = "login"
SECRET_READ = "secret-read"  # noqa: S105 - a name
SNAPSHOT = "snapshot"
OPERATION = "operation"
EVENT_TYPES = (REFUSAL, LOGIN, SECRET_READ, SNAPSHOT, OPERATION)
"""The types that only one server records, in its file of events."""
TYPES = (WRITE, RESTORE, GAP, *EVENT_TYPES)
OUTCOMES = ("ok", "unchanged", "failed", "denied")
OK, UNCHANGED, FAILED, DENIED = OUTCOMES
RECORDS_MAX = 10_000
OBJECT_CHARS_MAX = 500
OBJECTS_CHARS_MAX = 4000
LIST_TIMEOUT_S = 30.0
VERIFY_TIMEOUT_S = 300.0
_READER = Need("operator", READ, also=Need("acl", READ))


def bounded(objects: Iterable[str]) -> tuple[str, ...]:
    """Return as many distinct objects as one record may name."""
    kept: dict[str, None] = {}
    size = 0
    for id in (id[:OBJECT_CHARS_MAX] for id in objects):
        if id and id not in kept:
            if (size := size + len(id)) > OBJECTS_CHARS_MAX:
                break
            kept[id] = None
    return tuple(kept)


class Actor(Wire, frozen=True, omit_defaults=True):
    """A `Caller` as it is recorded: with its token's identity in place of the secret."""

    origin: str
    accessor_id: str = ""
    description: str = ""
    """The token's description at that time."""
    node: str = ""
    address: str = ""
    datacenter: str = ""
    auth_method: str = ""
    identity: str = ""
    """For the token of a login: its auth method, and the claims of the person or job that logged in."""

    @property
    def who(self) -> str:
        """The token, or else the component that acted."""
        if self.accessor_id:  # in full, because the tokens of one host begin alike
            login = ": ".join(filter(None, (f"auth method {self.auth_method}", self.identity)))
            label = login if self.auth_method else self.description
            return f"token {self.accessor_id}" + (f" ({label})" if label else "")
        return self.description or {API: "an API client", UNKNOWN: "an unknown actor"}.get(self.origin, self.origin)

    @property
    def where(self) -> str:
        """The client's address, and the node that it used."""
        node = " in ".join(filter(None, (self.node, self.datacenter)))
        return " via ".join(filter(None, (self.address, node)))

    @property
    def who_and_where(self) -> str:
        """Both, as a phrase."""
        return " from ".join(filter(None, (self.who, self.where)))


class Change(msgspec.Struct, rename=consul_name, omit_defaults=True, gc=False):
    """A changed row. An update has only the fields that differ. Empty, zero and false fields are omitted."""

    object: str
    """``KIND/NAME``."""
    before: dict[str, Any] | None = None
    after: dict[str, Any] | None = None
    instance: str = ""
    """``NODE/ID``, for an instance of a service."""

    @property
    def verb(self) -> str:
        if self.before is None:
            return "created"
        return "deleted" if self.after is None else "updated"


class Record(msgspec.Struct, rename=consul_name, omit_defaults=True, gc=False):
    """One line of the audit log."""

    index: int
    """The Raft index; for an event, its number on the server."""
    time: str
    type: str
    actor: Actor | None = None
    action: str = ""
    """The command, RPC or HTTP request."""
    outcome: str = ""
    changes: list[Change] = []
    objects: tuple[str, ...] = ()
    """What an action without changes was aimed at."""
    reason: str = ""
    details: dict[str, Any] = {}
    omitted: int = 0
    """How many further changes, refusals or dropped records this one stands for."""
    first_index: int = 0
    """A gap extends from here to ``index``."""
    server: str = ""
    """Only in a listing: the server that alone has this record."""
    previous: str = ""
    """The hash of the previous line. It must be the last field; see `node.observability.audit_log.chain`."""


class ServerStatus(Wire, frozen=True):
    """The state of one server's audit log."""

    server: str
    enabled: bool = False
    error: str = ""
    """Why it cannot be written now."""
    last_gap: Record | None = None
    unreachable: str = ""
    """Why the server did not respond. Nothing else is known then."""


class Listing(Wire, frozen=True):
    """Records, the newest first."""

    records: list[Record] = []
    more: bool = False
    """Whether older records may match too."""
    servers: list[ServerStatus] = []


class Scan(Wire, frozen=True):
    """What one server found in its own files."""

    status: ServerStatus
    writes: int = 0
    events: int = 0
    first_index: int = 0
    last_index: int = 0
    """Between these indexes, the server claims to have every write that is not in one of the ``gaps``."""
    gaps: list[Record] = []
    problems: list[str] = []
    event_gaps: list[Record] = []


class Verification(Wire, frozen=True):
    """The result of checking every server's files, and comparing them."""

    verified: bool
    problems: list[str]
    servers: list[Scan]


class Digests(Wire, frozen=True):
    """A `Scan`, with digests of the writes by bucket or by index."""

    scan: Scan
    digests: list[tuple[int, bytes]] = []


class ListAuditLog(OperatorRpc[Listing], frozen=True):
    """Return the newest records that pass all filters, from all servers."""

    spec = Spec("audit_log.list", Callers.DATACENTERS, _READER, Retry.SAFE, timeout_s=LIST_TIMEOUT_S)
    limit: Annotated[int, msgspec.Meta(ge=1, le=RECORDS_MAX)] = 100
    since: float = 0.0
    until: float = 0.0
    """Both in seconds since the epoch; 0 for no limit."""
    objects: tuple[str, ...] = ()
    prefix: str = ""
    """Of the object."""
    actor: str = ""
    """The start of an accessor ID; a part of a token's description or identity; or another field of the actor."""
    type: str = ""
    outcome: str = ""
    timeout_s: float = 0.0
    """How long to wait for each server, if less than usual."""
    local: bool = False
    """Whether to ask no other server."""
    exact: bool = False
    """Whether to leave out the intentions of a ``service-intentions`` entry in ``objects``, and the reverse."""


class VerifyAuditLog(OperatorRpc[Verification], frozen=True):
    """Check the hash chains of all servers, and compare their writes."""

    spec = Spec("audit_log.verify", Callers.DATACENTERS, _READER, Retry.SAFE, timeout_s=VERIFY_TIMEOUT_S)


class ScanAuditLog(OperatorRpc[Digests], frozen=True):
    """Check one server's files. Return a digest for each bucket, or for each write in ``buckets``."""

    spec = Spec("audit_log.scan", Callers.SERVERS, _READER, Retry.SAFE)
    buckets: tuple[int, ...] = ()


class GetAuditLogStatus(OperatorRpc[list[ServerStatus]], frozen=True):
    """Return each server's status; none if the cluster has no audit log."""

    spec = Spec("audit_log.status", Callers.DATACENTERS, OPERATOR_READ, Retry.SAFE)
    local: bool = False


class Refusal(Wire, frozen=True):
    """An HTTP request that a node has denied."""

    caller: Caller
    time_s: Annotated[float, msgspec.Meta(ge=0, le=2**33)]
    action: str = ""
    reason: str = ""
    omitted: int = 0
    objects: tuple[str, ...] = ()


class ReportRefusals(OperatorRpc[None], frozen=True):
    """Record the requests that the calling node has denied."""

    spec = Spec("audit_log.refusals", Callers.AGENTS, None, Retry.SAFE, reveals=Reveals.NOTHING, caller_field="node")
    refusals: tuple[Refusal, ...] = ()
    node: str = ""


class KeyRead(Wire, frozen=True):
    """A request that a node has served with the private key of a service's leaf certificate."""

    caller: Caller
    time_s: Annotated[float, msgspec.Meta(ge=0, le=2**33)]
    action: str
    service: str
    serial_number: str = ""


class ReportKeyReads(OperatorRpc[None], frozen=True):
    """Record who has received keys from the calling node. ``omitted`` counts the reads that it could not queue."""

    spec = Spec("audit_log.key_reads", Callers.AGENTS, None, Retry.SAFE, reveals=Reveals.NOTHING, caller_field="node")
    reads: tuple[KeyRead, ...] = ()
    omitted: int = 0
    node: str = ""
