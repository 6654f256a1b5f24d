"""Errors of the `node` package. Each has a code that identifies it over RPC, and the HTTP status that Consul
clients expect.

Messages include what to do next. The codes are part of the RPC protocol: never reuse one.
"""

from typing import ClassVar

from proxy.net.os_errors import reason_of as reason_of
from raftstate.model import reason_codes as reasons
from raftstate.model.values.clusters import peer_of


class NodeError(Exception):
    """Base class of all errors that `node` raises on purpose."""

    code: ClassVar[str] = "internal"
    http_status: int = 500
    text: ClassVar[str] = ""
    """The default message."""
    reason: str = reasons.INTERNAL
    """What code decides by; see `raftstate.model.reason_codes`."""

    def __init__(self, message: str = "") -> None:
        super().__init__(message or self.text)


class Refused(NodeError):
    """The request was understood and rejected; a retry fails too unless something else changes."""

    code = "refusal"

    def __init__(self, message: str, *, reason: str = "", http_status: int = 400) -> None:
        super().__init__(message)
        self.reason = reason or reasons.code_for_status(http_status)
        self.http_status = http_status


class NoLeader(NodeError):
    """No leader could be reached within the time allowed; nothing is known to have been written."""

    code = "not-leader"

    def __init__(self, message: str = "", *, leader: str | None = None, lost_quorum: bool = False) -> None:
        self.leader = leader
        self.lost_quorum = lost_quorum
        """``lost_quorum`` means that too many servers are down to elect a leader."""
        self.reason = reasons.LOST_QUORUM if lost_quorum else reasons.NO_LEADER
        super().__init__(message or "No cluster leader: none was reached in time")


class UnknownOutcome(NodeError):
    """The write may or may not have happened; repeating it with the same request id is safe."""

    code = "unknown-outcome"
    reason = reasons.UNKNOWN_OUTCOME
    text = "the outcome of this write is unknown: read the state back, or retry with the same request id"


class Busy(NodeError):
    """A bounded queue is full; nothing was done. Try again after a short wait."""

    code = "too-busy"
    reason = reasons.TOO_BUSY
    http_status = 429
    text = "this server is too busy: try again in a moment"


class Throttled(Busy):
    """The caller has used up its share of this node. Another attempt would only add to the load."""

    reason = reasons.THROTTLED
    text = "too many requests of this caller are waiting: send fewer at a time, or retry in a moment"


class OutdatedToken(NodeError):
    """The leader did nothing, because the request was authorized with another version of its token."""

    code = "too-busy"
    reason = reasons.TOKEN_OUTDATED
    http_status = 500
    text = "the ACL token changed during the request: try again"


class NotApproved(NodeError):
    """The leader did nothing with a write that was left to it to authorize. See `Backend.apply_if_permitted`."""

    code = "not-approved"
    reason = "not-approved"
    http_status = 403
    text = "the leader has not approved this write"


class TimedOut(NodeError):
    """The deadline passed without a response; for a write the outcome is unknown (see UnknownOutcome)."""

    code = "timeout"
    reason = reasons.TIMEOUT
    http_status = 504
    text = "no answer within the deadline: retry with a longer timeout"


class BadRequest(NodeError):
    """The request is invalid; the message names the invalid part."""

    code = "bad-request"
    reason = reasons.BAD_REQUEST
    http_status = 400


class Unsupported(BadRequest):
    """The server runs an older release, which does not know the operator RPC, the query or one of its parameters."""

    reason = reasons.UNSUPPORTED


class UnknownMethod(Unsupported):
    """It does not even know the method of `node.backend.protocol.wire`."""

    reason = reasons.UNKNOWN_METHOD


class Stopped(NodeError):
    """This process is stopping; try another server."""

    code = "stopped"
    reason = reasons.STOPPED
    http_status = 503
    text = "this node is stopping: try another node"


class Unreachable(NodeError):
    """No server could be reached, or the connection to it broke; another server may respond."""

    code = "unreachable"
    reason = reasons.UNREACHABLE
    http_status = 503
    text = "no server can be reached: check that the servers are running and that the certificates match"


class Overloaded(Unreachable):
    """A server is up but overloaded: retry later, with jitter."""


OTHER_CLUSTER = "belongs to another cluster"
"""Part of the `OtherCluster` error for a server whose cluster ID is not the expected one."""
NO_LINK = "has no link to this datacenter"
"""Part of the `OtherCluster` error for a server of another datacenter."""


class UntrustedServer(Unreachable):
    """The server's certificate is not from a node CA that this node trusts."""


class ExpiredServer(Unreachable):
    """By this host's clock, the server's certificate has expired."""


class OtherCluster(Unreachable):
    """A server belongs to a different cluster."""

    link_reason = "other-cluster"
    """The ``LastErrorReason`` of a link that is down because of it."""


class NoLink(OtherCluster):
    """A server of another datacenter has no link to this one."""

    link_reason = "no-link"


class NoPath(NodeError):
    """Another datacenter is unknown or unreachable. The messages include Consul's wording, which clients match on."""

    code = "no-path"
    UNKNOWN, UNREACHABLE = reasons.NO_PATH

    def __init__(self, message: str, *, reason: str = UNREACHABLE) -> None:
        super().__init__(message)
        self.reason = reason

    @classmethod
    def unknown(cls, datacenter: str, cause: str = "it is not federated with this one") -> NoPath:
        """Return the error for a datacenter to which there is no link, or for such a ``peer:NAME``."""
        if peer := peer_of(datacenter):
            advice = "there is no established peering with this name; `lictor peering list` lists them"
            return cls(f"No path to peer {peer[:80]!r}: {advice}", reason=cls.UNKNOWN)
        advice = "`lictor catalog datacenters` lists the known ones"
        return cls(f"No path to datacenter {datacenter[:80]!r}: {cause}; {advice}", reason=cls.UNKNOWN)

    @classmethod
    def unreachable(cls, datacenter: str, cause: str) -> NoPath:
        """Return the error for a datacenter whose link is down, or for such a ``peer:NAME``."""
        if peer := peer_of(datacenter):
            return cls(f"No path to peer {peer!r}: {cause}")
        return cls(f"No path to datacenter {datacenter!r}: Remote DC has no server currently reachable ({cause})")

    @classmethod
    def without_servers(cls, datacenter: str, cause: str) -> NoPath:
        """Return the error of a client agent that cannot reach its own servers, which would relay the call."""
        target = f"peer {peer!r}" if (peer := peer_of(datacenter)) else f"datacenter {datacenter!r}"
        return cls(f"No path to {target}: this agent cannot reach the servers of its own datacenter ({cause})")


class PkiError(NodeError):
    """A certificate or key file is missing, unreadable or invalid; the message names the file and the fix."""

    code = "pki"


class OlderRelease(PkiError):
    """A server runs a release that is too old for the cluster's stored state, so its connection is rejected."""


class ConfigErrors(NodeError):
    """The configuration file is invalid; `problems` lists every error with its key and the fix."""

    code = "config"

    def __init__(self, path: str, problems: list[str]) -> None:
        self.path = path
        self.problems = tuple(problems)
        self.listing = f"{len(problems)} problem(s)\n" + "\n".join(f"  - {line}" for line in problems)
        super().__init__(f"{path}: {self.listing}")


_BY_CODE: dict[str, type[NodeError]] = {
    kind.code: kind for kind in (NoLeader, UnknownOutcome, Busy, TimedOut, BadRequest, Stopped, Unreachable)
}
_BY_REASON: dict[str, type[NodeError]] = {
    kind.reason: kind for kind in (Unsupported, UnknownMethod, Throttled, OutdatedToken, NotApproved)
}
_DENIALS = (reasons.TOKEN_OUTDATED, reasons.TOKEN_NOT_FOUND, reasons.PERMISSION_DENIED, NotApproved.reason)


def may_be_revoked(error: NodeError) -> bool:
    """Whether a request lacks a permission that an earlier attempt may have had.

    Its token may have changed since, or that attempt may have deleted the row that decides which permission it needs.
    """
    return error.reason in _DENIALS


def to_wire(error: NodeError) -> tuple[str, str, str, int]:
    """Return (code, text, reason, http status): what an RPC error reply carries."""
    return error.code, str(error), error.reason, error.http_status


def from_wire(code: str, text: str, reason: str, http_status: int) -> NodeError:
    """Rebuild an error from an RPC reply; an unknown code becomes a plain NodeError with the same message."""
    if code == Refused.code:
        return Refused(text, reason=reason, http_status=http_status)
    if code == NoPath.code:
        return NoPath(text, reason=reason)
    if code == NoLeader.code and reason == reasons.LOST_QUORUM:
        return NoLeader(text, lost_quorum=True)
    kind = _BY_REASON.get(reason) or _BY_CODE.get(code)
    error = kind(text) if kind is not None else NodeError(text or f"the server failed with {code!r}: see its log")
    error.http_status = http_status
    return error


class ClonedHost(NodeError):
    """This host has another host's identity. Only an operator can resolve that, so it must not be restarted."""

    code = "cloned-host"

    def __init__(self, evidence: str, remedy: str) -> None:
        """``remedy``: how to take over the identity."""
        super().__init__(
            f"this host is a copy of another: {evidence}. To join it as a new host, give it its own hostname and "
            "run `lictor setup join -rejoin -token-file FILE`, or empty its data directory. If it replaces the "
            f"original for good, {remedy}. See docs/tasks/hosts.md#build-an-image"
        )
