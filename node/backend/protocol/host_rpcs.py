"""The operator RPCs for stored join tokens, for expelling hosts, and for the tokens of a host's pods."""

from typing import NotRequired, TypedDict, override

from msgspec.structs import replace

from node.backend.protocol.declarations import (
    OPERATOR_READ,
    OPERATOR_WRITE,
    SLOW_S,
    Callers,
    Need,
    OperatorRpc,
    Params,
    Retry,
    Reveals,
    Spec,
    Text,
)
from node.backend.protocol.operator_rpcs import ADMITS_HOSTS, CreateJoinToken
from raftstate.acl import READ


class JoinTokenInfo(TypedDict):
    """A stored join token. ``ExpirationTime`` is empty and ``MaxUses`` is 0 for no limit."""

    Name: str
    Role: str
    NodePrefix: str
    Services: list[str]
    ExpirationTime: str
    Uses: int
    MaxUses: int
    Status: str
    Ephemeral: NotRequired[bool]


class NewJoinToken(JoinTokenInfo):
    """A stored join token with its secret, which is shown only once."""

    Token: str


class StoreJoinToken(OperatorRpc[NewJoinToken], frozen=True):
    """Create a stored join token."""

    spec = Spec("join_token.create", Callers.DATACENTERS, ADMITS_HOSTS, Retry.IDEMPOTENT, on_leader=True)
    name: Text
    role: str = "client"
    ttl_s: float = 3600.0
    """0 if it never expires."""
    node_prefix: str = ""
    services: tuple[str, ...] = ()
    uses_max: int = 0
    request_id: str = ""
    ephemeral: bool = False

    @classmethod
    @override
    def spec_for(cls, params: Params) -> Spec:
        """A role needs the same permission as for a stateless token."""
        return replace(cls.spec, permission=CreateJoinToken.spec_for(params).permission)


class ListJoinTokens(OperatorRpc[list[JoinTokenInfo]], frozen=True):
    """Return the stored join tokens, without their secrets."""

    spec = Spec("join_token.list", Callers.DATACENTERS, OPERATOR_READ, Retry.SAFE, on_leader=True)


class RevokeJoinToken(OperatorRpc[bool], frozen=True):
    """Delete a stored join token; return whether it existed."""

    spec = Spec("join_token.revoke", Callers.DATACENTERS, OPERATOR_WRITE, Retry.IDEMPOTENT, on_leader=True)
    name: Text
    request_id: str = ""


class ListHostTokens(OperatorRpc[dict[str, str]], frozen=True):
    """Return the node of each ACL token that was issued to a host, by accessor ID."""

    spec = Spec("host.tokens", Callers.DATACENTERS, Need("acl", READ), Retry.SAFE, on_leader=True)


class ServiceToken(TypedDict):
    """``SecretID`` is empty if the host may not run the service."""

    SecretID: str


class GetServiceToken(OperatorRpc[ServiceToken], frozen=True):
    """Return the token that was issued to the calling host for a service. Its certificate alone is not enough."""

    spec = Spec(
        "host.service_token",
        Callers.AGENTS,
        None,
        Retry.SAFE,
        reveals=Reveals.NOTHING,
        for_any_request=True,
        caller_field="node",
    )
    node: str
    service: str
    host_secret: str
    """The secret of the host's DNS token."""


class Expelled(TypedDict):
    """What an expulsion removed, and in ``Warnings`` how the host could still get access."""

    Names: list[str]
    Instances: list[str]
    Tokens: int
    Warnings: list[str]


class Expel(OperatorRpc[Expelled], frozen=True):
    """Expel a host."""

    spec = Spec("host.expel", Callers.DATACENTERS, OPERATOR_WRITE, Retry.IDEMPOTENT, on_leader=True, timeout_s=SLOW_S)
    node: Text
    force: bool = False
    """Whether to expel a server even if the remaining ones have no quorum."""


class AwaitHeartbeat(OperatorRpc[str], frozen=True):
    """Wait for the next heartbeat of the node with this ID. Describe that node; empty if none arrives in time."""

    spec = Spec(
        "host.await_heartbeat",
        Callers.AGENTS,
        None,
        Retry.SAFE,
        on_leader=True,
        timeout_s=SLOW_S,
        caller_field="node",
    )
    node_id: str
    node: str = ""


class ReleasePods(OperatorRpc[list[str]], frozen=True):
    """Delete the ACL tokens of a node's pods that are gone. Return the UIDs of its other pods that have tokens."""

    spec = Spec("host.release_pods", Callers.AGENTS, None, Retry.SAFE, on_leader=True, caller_field="node")
    gone: tuple[str, ...] = ()
    node: str = ""
