"""The calls that the servers remember, and the RPCs by which they exchange them and supply them to predictions."""

from typing import Any, override

import msgspec
from msgspec.structs import replace

from node.backend.protocol.declarations import OPERATOR_READ, Callers, Need, OperatorRpc, Params, Retry, Reveals, Spec
from node.errors import BadRequest
from raftstate.acl import WRITE
from raftstate.acl.rules import INTENTION
from raftstate.model.proxy.traffic import ObservedRequest
from raftstate.model.proxy.transparent import EgressCounts
from raftstate.model.values.name_case import name_key

ENVOY_CALLER = ""
"""The source of the pair that records until when a service has had an Envoy, which does not report its callers."""
EGRESS = "\0"
"""Stands for all hosts outside the mesh. The destination of a pair with such a host begins with it."""


class RememberedPair(msgspec.Struct, frozen=True, array_like=True):
    """The calls from one service to another. Times are seconds since the epoch, or 0 for never."""

    source: str
    destination: str
    protocol: str = "tcp"
    calls: int = 0
    last_call: float = 0.0
    last_refusal: float = 0.0
    last_audited: float = 0.0
    requests: tuple[ObservedRequest, ...] = ()

    @property
    def last(self) -> float:
        """When it last had a call, whether admitted or not."""
        return max(self.last_call, self.last_refusal)

    def as_egress(self) -> EgressCounts:
        """Return the counts of a pair whose destination is an `egress_destination`."""
        host, _, port = self.destination.removeprefix(EGRESS).rpartition(" ")
        return EgressCounts(host, int(port) if port.isdecimal() else 0, self.calls, last_connection=self.last_call)


def egress_destination(host: str, port: int) -> str:
    """Return the destination of a pair with a host outside the mesh."""
    return f"{EGRESS}{host} {port}"


def group_of(destination: str) -> str:
    """Return the key by which the calls to a destination are looked up."""
    return EGRESS if destination.startswith(EGRESS) else name_key(destination)


class Coverage(msgspec.Struct, frozen=True):
    """Which period a record of calls covers."""

    since: float
    lost_at: float = 0.0
    """When a call was last dropped because the record was full."""
    nodes: dict[str, float] = {}
    """The nodes whose agents have supplied calls from before ``since``, and when those begin."""


class Cursor(msgspec.Struct, frozen=True):
    """How much of another server's record a server has."""

    id: str
    version: int


class RememberedCalls(msgspec.Struct, frozen=True):
    """The form in which servers save and exchange their records."""

    pairs: tuple[RememberedPair, ...]
    coverage: Coverage | None
    """None if more pages follow."""
    cursor: Cursor | None = None
    valid_until: float = 0.0
    """In a file: if the server has run after this Unix time, it has failed to save its calls."""


class ReportedCalls(msgspec.Struct, frozen=True):
    """One server's part of a `CallEvidence`."""

    pairs: list[RememberedPair]
    open: list[tuple[str, str]]
    """The pairs that have an open connection."""
    reporting: list[str]
    """The nodes whose agents have reported recently."""
    uncounted: list[str]
    """The services with a ready proxy that does not report the calls that it allows."""
    coverage: Coverage


class MeshInstance(msgspec.Struct, frozen=True, array_like=True):
    """A registered instance, as its proxy knows it."""

    id: str
    ports: tuple[str, ...] = ("",)
    """The names of its ports. An unnamed port has an empty one."""
    protocol: str = ""
    """The protocol in the proxy's registration."""


class ServiceEvidence(msgspec.Struct, frozen=True, array_like=True):
    """What is known about a service, besides its calls."""

    instances: tuple[MeshInstance, ...] = ()
    is_uncounted: bool = False
    """Whether a native app or a foreign proxy takes calls for it."""
    envoy_until: float = 0.0
    is_silent: bool = False
    """Whether it has hosts, and none of them reports."""
    known_since: float = 0.0
    """Earlier calls to it are lost; 0 if none is."""


class CallEvidence(msgspec.Struct, frozen=True):
    """The calls to some services."""

    pairs: list[RememberedPair]
    open: list[tuple[str, str]]
    services: dict[str, ServiceEvidence]
    callers: dict[str, tuple[MeshInstance, ...]]


class GetCallEvidence(OperatorRpc[Any], frozen=True):
    """Return the `CallEvidence` for a prediction, or with ``own`` the responding server's `ReportedCalls`."""

    spec = Spec("mesh.evidence", Callers.DATACENTERS, None, Retry.SAFE, reveals=Reveals.CATALOG)
    services: tuple[str, ...] | None = None
    """The destinations, in any spelling, or `EGRESS`; None for all services."""
    callers: tuple[str, ...] = ()
    """The further services whose instances are needed."""
    paths: bool = False
    """Include the methods and paths."""
    as_owner: bool = False
    """With ``paths``: the token may write the intentions of the only service, and needs no ``operator:read``."""
    own: bool = False
    after: Cursor | None = None
    """With ``own``: the remembered calls that the calling server has."""
    sources: tuple[str, ...] | None = None
    """Return only the pairs of these callers."""

    @classmethod
    @override
    def spec_for(cls, params: Params) -> Spec:
        """Paths may be sensitive. But a token that writes a service's intentions could find them by trial."""
        if not params.get("paths"):
            return cls.spec
        if not params.get("as_owner") or params.get("own"):
            return replace(cls.spec, permission=OPERATOR_READ)
        match params.get("services"):
            case [str(service)]:
                return replace(cls.spec, permission=Need(INTENTION, WRITE, service))
        raise BadRequest(f"{cls.spec.name}: as_owner needs exactly one service")


class GetRememberedCalls(OperatorRpc[RememberedCalls], frozen=True):
    """Return the next page of the responding server's record."""

    spec = Spec("mesh.remembered", Callers.SERVERS, OPERATOR_READ, Retry.SAFE)
    after: Cursor | None = None


class RememberCalls(OperatorRpc[None], frozen=True):
    """Send the calls in an encoded `AgentTraffic`, because the agent is stopping."""

    spec = Spec("mesh.remember", Callers.AGENTS, None, Retry.SAFE, caller_field="node")
    report: bytes
    node: str = ""
