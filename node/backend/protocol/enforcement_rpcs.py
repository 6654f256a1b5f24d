"""The RPCs that find out whether the proxies have applied what is stored. See `node.server.enforcement`."""

from enum import StrEnum
from typing import Annotated

import msgspec

from node.backend.interface import Reads
from node.backend.protocol.declarations import Callers, OperatorRpc, Retry, Reveals, Spec, call_operator
from raftstate.model.wire import Wire

WAIT_S_MAX = 60.0
SETTINGS_QUERY = "settings.get"


class Subject(StrEnum):
    """What the proxies must have applied."""

    INTENTIONS = "intentions"
    """The intentions and configuration entries of some services."""
    GATEWAYS = "gateways"
    """The configuration entries of all ingress and API gateways."""
    REVOCATIONS = "revocations"
    ROOTS = "roots"
    LINKED_TRUST = "linked-trust"
    """The roots and revocations of linked clusters."""
    DEFAULT_POLICY = "default-policy"


SUBJECTS = {
    "connect.revocations": Subject.REVOCATIONS,
    "connect.roots": Subject.ROOTS,
    "connect.linked_trust": Subject.LINKED_TRUST,
    SETTINGS_QUERY: Subject.DEFAULT_POLICY,
}
"""By query. The other queries with `QuerySpec.reports_index` belong to the intentions and the gateways."""


class State(StrEnum):
    """What it means that a proxy has not confirmed."""

    BEHIND = "behind"
    """It may still allow what is denied."""
    UNMATCHED = "unmatched"
    """A rule names an instance whose certificate does not."""
    DOWN = "down"
    """Its host has failed. It may be cut off, or come back with what it had."""
    UNKNOWN = "unknown"
    """It cannot say what it has applied, or when it closes the connections that are denied."""
    LENIENT = "lenient"
    """It has applied the change, but lets denied calls pass on purpose."""


class Reason(StrEnum):
    """Why a proxy has not confirmed."""

    UNCONFIRMED = "unconfirmed"
    """Its agent has not reported that the change is applied."""
    STALLED = "stalled"
    REJECTED = "rejected"
    DISCONNECTED = "disconnected"
    SECOND_ENVOY = "second-envoy"
    AGENT_FAILED = "agent-failed"
    ALLOWS_BY_DEFAULT = "allows-by-default"
    OLD_LEAF = "old-leaf"
    NOT_REPLICATED = "not-replicated"
    HOST_FAILED = "host-failed"
    NATIVE = "native"
    OTHER_PROXY = "other-proxy"
    LONG_DRAIN = "long-drain"
    HOT_RESTART = "hot-restart"
    OLD_AGENT = "old-agent"
    OLD_SERVER = "old-server"
    OLD_PROXY = "old-proxy"
    """Only nodes of 0.15.0 send these three."""
    AUDIT = "audit"
    PERMISSIVE = "permissive"

    @property
    def state(self) -> State:
        """What follows from it."""
        return _STATES.get(self, State.BEHIND)


_STATES = {
    Reason.HOST_FAILED: State.DOWN,
    **dict.fromkeys((Reason.NATIVE, Reason.OTHER_PROXY, Reason.LONG_DRAIN, Reason.HOT_RESTART), State.UNKNOWN),
    **dict.fromkeys((Reason.OLD_AGENT, Reason.OLD_SERVER, Reason.OLD_PROXY), State.UNKNOWN),
    **dict.fromkeys((Reason.AUDIT, Reason.PERMISSIVE), State.LENIENT),
}


class EnvoyDoubt(StrEnum):
    """Why a denied call may go on in an Envoy. It is sent as the ``detail`` of `Reason.LONG_DRAIN`."""

    CUSTOM_FILTERS = "custom-filters"
    OLD_BOOTSTRAP = "old-bootstrap"
    HTTP_STREAMS = "http-streams"
    CONNECTIONS = "connections"
    UPSTREAM_CALLS = "upstream-calls"
    """Only its own calls to upstreams may go on. Its intentions do not concern those."""


class AppliedProxy(msgspec.Struct, frozen=True, array_like=True):
    """What one process of a proxy has applied. For a stopped proxy, it is what the next process starts with."""

    id: str
    service: str
    views: dict[str, int] | None
    """The index of each view, by its canonical key; None if the process has confirmed nothing."""
    is_running: bool = True
    problem: Reason | None = None
    """Why it may be behind."""
    gateway: str = ""
    """The kind of gateway; empty for a sidecar."""
    destinations: tuple[str, ...] = ()
    """The services whose intentions it applies."""
    leaf_root: str = ""
    """The ID of the root that has signed its leaf."""
    default_allow: bool = False
    doubt: Reason | None = None
    """Why open connections may outlast what it has applied. Without ``is_running``, ``OTHER_PROXY`` means that it
    was deregistered, and that the agent has not seen it end."""
    detail: str = ""
    """An `EnvoyDoubt`, if ``doubt`` has one. It is text, so that a later release can add values."""


class ReportApplied(OperatorRpc[None], frozen=True):
    """Give a server the rows of all proxies on a node. It holds its response while nobody waits for more."""

    spec = Spec("enforcement.report", Callers.AGENTS, None, Retry.SAFE, reveals=Reveals.NOTHING, caller_field="node")
    proxies: bytes
    """A tuple of `AppliedProxy`, as MessagePack."""
    node: str = ""
    process: str = ""
    """Changes when the agent restarts."""
    number: int = 0
    """Counts that process's reports. They can arrive in any order, for example at a server that was paused."""


class Origin(Wire, frozen=True):
    """How another datacenter can tell that this one's state has reached it."""

    datacenter: str
    replicated_index: int = 0
    """The primary datacenter's index of the last change to the intentions or entries."""
    revocation_digests: tuple[int, ...] = ()
    """A complete copy of the revocations has one of these digests. Empty if nothing is revoked."""
    roots: str = ""
    """The fingerprint of all trusted roots."""


class ProxyProblem(Wire, frozen=True):
    """A proxy, or a native application, that has not confirmed."""

    node: str
    id: str
    service: str
    reason: Reason
    lag_seconds: float = 0.0
    """For how long it is known to have been behind or, without ``has_report``, to have confirmed nothing."""
    has_report: bool = True
    """Whether a server knows what it has applied. If not, it may well be current."""
    is_removed: bool = False
    """Whether it has left the catalog, and gets no changes. It is ``AGENT_FAILED`` if its port accepts connections,
    and otherwise ``OTHER_PROXY``."""
    detail: str = ""
    """See `AppliedProxy.detail`."""


class Enforcement(Wire, frozen=True):
    """The state of the proxies in one datacenter."""

    index: int
    """The proxies were compared with the state at this index."""
    origin: Origin
    enforced: int = 0
    """The running proxies that have confirmed."""
    proxies: tuple[ProxyProblem, ...] = ()
    """All others, except those that are known to have stopped."""


class GetEnforcement(OperatorRpc[Enforcement], frozen=True):
    """Compare the proxies with the leader's state, and wait until none is behind."""

    spec = Spec(
        "enforcement.get",
        Callers.DATACENTERS,
        None,
        Retry.SAFE,
        on_leader=True,
        timeout_s=WAIT_S_MAX + 15,
        reveals=Reveals.CATALOG,
    )
    subjects: tuple[Subject, ...]
    services: tuple[str, ...] = ()
    """For the intentions: the destinations, or ``*``."""
    leaf_root: str = ""
    """If set, each running proxy also needs a leaf of the root with this ID."""
    wait_s: Annotated[float, msgspec.Meta(ge=0, le=WAIT_S_MAX)] = 0.0
    awaits_down: bool = False
    """Whether to wait for failed hosts too."""
    index: int = 0
    """An earlier `Enforcement.index`, so that a continued wait ignores later changes."""
    origin: Origin | None = None
    """If set, that state must arrive first."""
    accepts_recent: bool = False
    """Whether the last result for the same question will do. In a large mesh, it may be seconds old."""
    omits_others: bool = False
    """Whether only the proxies of `services` matter, for any subject. Servers of 0.15.0 still compare all."""


class ProxyStatus(msgspec.Struct, frozen=True, array_like=True):
    """An `AppliedProxy` after a server has compared it with its state."""

    id: str
    service: str
    is_running: bool
    reason: Reason | None = None
    """None if it has confirmed."""
    lag_s: float = 0.0
    has_report: bool = True
    detail: str = ""


class NodeStatus(msgspec.Struct, frozen=True, array_like=True):
    """The affected proxies in an agent's last report to one server."""

    node: str
    age_s: float
    """Since the first report of the agent's process to this server."""
    proxies: tuple[ProxyStatus, ...]
    process: str = ""
    number: int = 0


class CompareApplied(OperatorRpc[list[NodeStatus]], frozen=True):
    """Compare the reports that one server has with its state, once that has reached the question's index."""

    spec = Spec("enforcement.compare", Callers.SERVERS, None, Retry.SAFE)
    question: GetEnforcement
    nodes: tuple[str, ...] | None = None
    """None for all."""


async def get_enforcement(backend: Reads, question: GetEnforcement) -> Enforcement:
    """Run the RPC. Raises NodeError."""
    return msgspec.convert(await call_operator(backend, question), Enforcement)
