"""Verbs: what nodes ask of servers beside reading and writing rows. Each is a type, whose fields are what is given.

A verb travels as its name, with its fields by name (`node.protocol.OperatorRequest`): servers of other releases may
know fewer fields, or more. Those of the mesh's traffic are in `node.mesh.reports`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Generic, TypedDict, TypeVar

import msgspec

from node.backend import Reads
from node.errors import BadRequest
from raftstate.model.request_limits import Demand, LimitShare

A = TypeVar("A")
Answer = TypeVar("Answer", covariant=True)
Text = Annotated[str, msgspec.Meta(min_length=1)]


class Verb(msgspec.Struct, Generic[Answer], frozen=True, omit_defaults=True):
    """Base of all verbs. ``Answer`` is the type of the answer."""

    verb: ClassVar[str]


V = TypeVar("V", bound=Verb[Any])


async def ask(backend: Reads, asked: Verb[A]) -> A:
    """Run a verb, on the leader if it is the leader's. Raises NodeError."""
    answer: A = await backend.operator(asked.verb, msgspec.to_builtins(asked, builtin_types=(bytes,)))
    return answer


def asked_as(kind: type[V], params: Mapping[str, Any]) -> V:
    """Return a verb as it arrived. Raises BadRequest, which names the field."""
    try:
        asked: V = msgspec.convert(dict(params), kind)
    except msgspec.ValidationError as error:
        raise BadRequest(f"{kind.verb}: {error}") from None
    return asked


# -- the servers ---------------------------------------------------------------------------------------------------


class RaftServer(TypedDict):
    """A server of the raft cluster, as Consul shows it."""

    ID: str
    Node: str
    Address: str
    Leader: bool
    ProtocolVersion: str
    Voter: bool


class RaftConfiguration(TypedDict):
    """``/v1/operator/raft/configuration``."""

    Servers: list[RaftServer]
    Index: int


class AskConfiguration(Verb[RaftConfiguration], frozen=True):
    """The servers, as the leader knows them."""

    verb = "raft.configuration"
    consistent: bool = False
    """Whether a quorum has to confirm that it leads."""


class AddPeer(Verb[None], frozen=True):
    """Add a server: it votes once it has caught up."""

    verb = "raft.add_peer"
    id: Text
    address: Text


class RemovePeer(Verb[None], frozen=True):
    """Remove a server, by its id, its node's name or its address."""

    verb = "raft.remove_peer"
    id: str = ""
    address: str = ""
    asked: str = ""
    """The leader that was asked before, whose answer got lost."""


class Leave(Verb[None], frozen=True):
    """Remove the asking server; answered when a quorum knows of it."""

    verb = "raft.leave"
    id: Text


class TransferLeader(Verb[None], frozen=True):
    """Hand leadership over, to this server or any."""

    verb = "raft.transfer_leader"
    id: str = ""
    asked: str = ""
    """As in `RemovePeer`."""


class RaftMember(TypedDict):
    """A server, as another knows it."""

    id: str
    address: str
    voter: bool
    node: str


class RaftStatus(TypedDict):
    """A server's own view of raft."""

    id: str
    state: str
    term: int
    leader: str
    commit_index: int
    applied_index: int
    first_index: int
    last_index: int
    durable_index: int
    snapshot_index: int
    last_contact_ms: int
    lag: dict[str, int]
    failure: str
    cluster_id: str
    members: list[RaftMember]


class AskStatus(Verb[RaftStatus], frozen=True):
    """The answering server's own view."""

    verb = "raft.status"


class LeaderAddress(Verb[str], frozen=True):
    """The leader's address, IP:PORT; empty if there is none."""

    verb = "status.leader"


class PeerAddresses(Verb[list[str]], frozen=True):
    """The addresses of the servers that vote."""

    verb = "status.peers"


class KnownServer(TypedDict):
    """A server and where it is."""

    Node: str
    Address: str


class KnownServers(TypedDict):
    """A node's view of the servers. ``Connected``: the one that it talks to."""

    Servers: list[KnownServer]
    Connected: str


class AskServers(Verb[KnownServers], frozen=True):
    """The servers, as the asked node knows them; never sent to another."""

    verb = "node.servers"


class AskRows(Verb[dict[str, int]], frozen=True):
    """How many rows the larger tables of a server's state have."""

    verb = "state.rows"


class Blocked(TypedDict):
    """The peers that a node is cut off from."""

    Blocked: list[str]


class Block(Verb[Blocked], frozen=True):
    """Drop all frames to and from these nodes, or only those from them; for this node alone."""

    verb = "faults.block"
    peers: list[str] = []
    one_way: bool = False


class AskLevel(Verb[int], frozen=True):
    """The feature level that a server knows. Those of an older release can't answer it."""

    verb = "level.known"


class ReachLevel(Verb[int | None], frozen=True):
    """Raise the cluster's feature level now, as a write needs it. Refused with the names of the older servers.

    The result is the level that the leader itself knows, which the caller must check: see `node.levels.check_leader`.
    """

    verb = "level.reach"
    level: int
    by: str
    """What needs it."""


# -- autopilot and the authorities ---------------------------------------------------------------------------------


class AutopilotServer(TypedDict):
    """A server as autopilot's health shows it."""

    ID: str
    Name: str
    Address: str
    SerfStatus: str
    Version: str
    Leader: bool
    LastContact: str
    LastTerm: int
    LastIndex: int
    Healthy: bool
    Voter: bool
    StableSince: str


class AutopilotHealth(TypedDict):
    """``/v1/operator/autopilot/health``."""

    Healthy: bool
    FailureTolerance: int
    Servers: list[AutopilotServer]


class AutopilotSettings(TypedDict):
    """``/v1/operator/autopilot/configuration``."""

    CleanupDeadServers: bool
    LastContactThreshold: str
    MaxTrailingLogs: int
    MinQuorum: int
    ServerStabilizationTime: str
    RedundancyZoneTag: str
    DisableUpgradeMigration: bool
    UpgradeVersionTag: str
    RemoveServerAfter: str
    CreateIndex: int
    ModifyIndex: int


class AskHealth(Verb[AutopilotHealth], frozen=True):
    """The health of the servers."""

    verb = "autopilot.health"


class AskSettings(Verb[AutopilotSettings], frozen=True):
    """Autopilot's settings as they are acted on."""

    verb = "autopilot.configuration"


class RotateRoot(Verb[dict[str, Any]], frozen=True):
    """Make a new root of the mesh's authority; the same request id makes one. Answered with the ``CARoot``."""

    verb = "ca.rotate"
    request_id: str = ""


class JoinTokenAnswer(TypedDict):
    """A join token; it is not stored, so this is the only time that it is shown."""

    Token: str
    Role: str
    ExpirationTime: str


class MakeJoinToken(Verb[JoinTokenAnswer], frozen=True):
    """Make a token for new hosts."""

    verb = "join.token"
    role: str | None = None
    """``client`` where nothing is said, or ``server``."""
    ttl_s: float | None = None


class RotationAnswer(TypedDict):
    """How many CAs the nodes trust while a rotation is in progress."""

    Trusted: int


class RotateNodeCa(Verb[RotationAnswer], frozen=True):
    """Begin to replace the node CA."""

    verb = "node_ca.rotate"


class RotationStatus(TypedDict):
    """How far a rotation of the node CA is."""

    Step: str
    """``trust``: the new CA becomes trusted beside the old one. ``retire``: it signs. Empty: none is in progress."""
    WaitsFor: list[str]
    """Nodes that have not followed the step yet."""
    OldTrustedUntil: str


class AskNodeCa(Verb[RotationStatus], frozen=True):
    """How far the rotation of the node CA is."""

    verb = "node_ca.status"


# -- access control ------------------------------------------------------------------------------------------------


class NewToken(TypedDict):
    """A login's outcome."""

    accessor_id: str
    secret: str


class Login(Verb[NewToken], frozen=True):
    """Give a token for another system's one. ``meta`` is shown in its description."""

    verb = "acl.login"
    method: str
    bearer_token: str
    meta: dict[str, str] = {}


class Logout(Verb[bool], frozen=True):
    """Delete a token that was given by a login."""

    verb = "acl.logout"
    token: str = ""


class LoginUrl(Verb[str], frozen=True):
    """Where a browser logs in. The program that logs in sends ``client_nonce`` at the beginning and at the end."""

    verb = "acl.oidc_url"
    method: str
    redirect_uri: str
    client_nonce: str = ""
    meta: dict[str, str] = {}


class LoginCallback(Verb[NewToken], frozen=True):
    """Finish a login by browser: what the provider gave it."""

    verb = "acl.oidc_callback"
    method: str
    state: str
    code: str
    client_nonce: str = ""


class Outcome(TypedDict):
    """What became of a command: ``refusal`` is its code, text and HTTP status."""

    index: int
    value: Any
    refusal: tuple[str, str, int] | None


class WriteAcl(Verb[Outcome], frozen=True):
    """Write a command of access control, as MessagePack, if the caller's token may (`node.server.acl_writes`)."""

    verb = "acl.write"
    token: str
    command: bytes
    request_id: str
    secret: str = ""
    """That of the token which the command writes."""


class WriteBatch(Verb[Outcome], frozen=True):
    """Write a batch, as MessagePack, if the caller's token may write all of it (`node.server.batch_writes`)."""

    verb = "batch.write"
    token: str
    command: bytes
    request_id: str


class OpenSecrets(Verb[dict[str, str]], frozen=True):
    """Open sealed secrets, by name, if the caller's token may write tokens."""

    verb = "acl.secrets"
    token: str
    sealed: dict[str, bytes]


# -- certificates of gateways --------------------------------------------------------------------------------------


class SealKey(Verb[str], frozen=True):
    """Encrypt the private key of a certificate, or the key of an external account that orders one."""

    verb = "certificate.seal"
    name: str = ""
    certificate: str = ""
    key: str = ""
    account: bool = False
    """Whether the key is an account's."""


class OpenKeys(Verb[dict[str, str]], frozen=True):
    """The keys of the certificates that a gateway's listeners name, by certificate; for the node that it runs on."""

    verb = "certificate.open"
    gateway: str = ""
    node: str = ""
    names: tuple[str, ...] = ()
    """Only the keys of the entries with these names; empty: all. Servers of release 0.3.0 always return all."""


# -- shared limits -------------------------------------------------------------------------------------------------


class PlaceDemands(msgspec.Struct, frozen=True):
    """What is asked for at one sidecar or gateway."""

    limits: tuple[str, ...]
    """The shared limits that hold there."""
    demands: tuple[Demand, ...] = ()


class SharedOut(TypedDict):
    """The shares of an agent's sidecars."""

    shares: dict[str, tuple[LimitShare, ...]]
    every_s: float
    """When the next report is due."""


class ShareLimits(Verb[SharedOut], frozen=True):
    """The shares of limits that several sidecars have together, by sidecar; for what is asked for at an agent's."""

    verb = "mesh.limits"
    node: str
    places: dict[str, PlaceDemands]
