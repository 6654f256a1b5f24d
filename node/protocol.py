"""The RPC protocol between nodes: method names, and the bodies of requests and answers."""

from __future__ import annotations

from typing import Any, TypeVar

import msgspec

from node.backend import READ_MODES, ReadMode
from node.errors import BadRequest

APPLY = "apply"
QUERY = "query"
SUBSCRIBE = "subscribe"
SIGN = "sign_leaf"
OPERATOR = "operator"
HEARTBEAT = "heartbeat"
HEARTBEATS = "heartbeats"
CROWDED = "crowded"
AGENTS = "agents"
CERTIFICATE = "certificate"
JOIN_HELLO, JOIN = "join.hello", "join"
SNAPSHOT_SAVE = "snapshot.save"
SNAPSHOT_RESTORE = "snapshot.restore"


class _Body(msgspec.Struct, frozen=True, array_like=True):
    pass


class ApplyRequest(_Body, frozen=True):
    """A write. `forwarded`: sent by a server that believes the receiver to lead; it is not forwarded again."""

    request_id: str
    command: msgspec.Raw
    forwarded: bool = False
    token: str | None = None
    """The secret of the caller's token, "" for none. In this and the other bodies, agents of older releases, which
    check tokens only themselves, leave it out."""


class ApplyReply(_Body, frozen=True):
    """The outcome; `refusal` is (code, message, http status)."""

    index: int
    value: Any = None
    refusal: tuple[str, str, int] | None = None


class QueryRequest(_Body, frozen=True):
    """A read; with `min_index` and `wait_s` a blocking one. `seen_index`: answer nothing older than this."""

    name: str
    params: dict[str, Any]
    mode: str = "default"
    min_index: int = 0
    wait_s: float = 0.0
    seen_index: int = 0
    forwarded: bool = False
    token: str | None = None


class QueryReply(_Body, frozen=True):
    """`applied_index`: the log index that the answering server had applied."""

    index: int
    applied_index: int
    known_leader: bool
    last_contact_ms: int
    value: msgspec.Raw
    filtered: bool = False
    """Whether rows are left out that the token may not read."""


class SubscribeRequest(_Body, frozen=True):
    """Follow a query; `from_index` is the index of the rows that the caller holds already."""

    name: str
    params: dict[str, Any]
    from_index: int = 0
    token: str | None = None


class SignRequest(_Body, frozen=True):
    """A request for a leaf certificate. `node`: who asked; only a server may name another node."""

    csr_pem: str
    service: str
    instance: str = ""
    node: str = ""
    token: str | None = None


class OperatorRequest(_Body, frozen=True):
    """An operator's verb."""

    verb: str
    params: dict[str, Any] = {}
    forwarded: bool = False
    token: str | None = None


class SaveRequest(_Body, frozen=True):
    """Asks for a snapshot."""

    token: str | None = None


class RestoreRequest(_Body, frozen=True):
    """A snapshot follows. `foreign`: it may be another cluster's."""

    foreign: bool = False
    token: str | None = None


class Heartbeat(_Body, frozen=True):
    """An agent's heartbeat. Agents of older releases send a mere `true`."""

    sends_tokens: bool = True
    """Whether the agent's calls carry the tokens of its callers."""
    node_id: str = ""
    """Tells the agent from another host that has its name; empty from agents that do not send it."""
    trust: str = ""
    """Version of the trusted node CAs that the agent follows."""


class AgentsReport(_Body, frozen=True):
    """A server's report to the leader: the nodes that do not follow a change of the cluster yet."""

    without_tokens: list[str]
    trust: str
    """Version of the trusted node CAs, as the server knows it."""
    without_trust: list[str]
    """Nodes that follow another version."""


class CertificateRequest(_Body, frozen=True):
    """A request for a new certificate of the calling node."""

    csr_pem: str
    node: str = ""
    """The new name of a client that has been renamed; empty: the one that its certificate has."""


class CertificateReply(_Body, frozen=True):
    """A node's certificate, and the CAs that all nodes trust, PEM."""

    certificate: str
    trusted: str


class JoinHello(_Body, frozen=True):
    """The first call of a joining host: the server answers with its proof that it knows the token."""

    token: bytes
    """`JoinToken.public_part`."""
    nonce: bytes


class JoinRequest(_Body, frozen=True):
    """The second call of a joining host; `proof` is over the other fields."""

    token: bytes
    node: str
    csr_pem: str
    proof: bytes = b""


class JoinReply(_Body, frozen=True):
    """What a joining host needs: its certificate, the trusted CAs, and the cluster's part of ``cluster.toml``."""

    certificate: str
    trusted: str
    settings: str
    cluster_key: bytes = b""
    """For servers."""


class HeartbeatReply(_Body, frozen=True):
    """`servers`: (name, address) of every server, any of which may be asked. `beat_every_s`: how often the agent is
    to send a heartbeat; with more agents less often."""

    known_leader: bool
    last_contact_ms: int
    servers: tuple[tuple[str, str], ...]
    beat_every_s: float = 0.0
    cluster_id: str = ""
    now: float = 0.0
    """The server's wall clock, seconds since the epoch."""
    trust: str = ""
    """Version of the trusted node CAs; empty: the servers issue no node certificates."""
    external: str = ""
    """Version of the checks of external nodes that the agent makes; empty: it makes none."""


T = TypeVar("T")

ACL_COMMANDS = frozenset({
    "UpsertToken", "DeleteToken", "BootstrapACL", "UpsertPolicy", "DeletePolicy", "UpsertRole", "DeleteRole",
    "UpsertAuthMethod", "DeleteAuthMethod", "UpsertBindingRule", "DeleteBindingRule",
})  # fmt: skip
"""Commands of access control: written by the verb ``acl.write``, which asks for a token that may."""
SERVERS_ONLY = frozenset({
    "AddCARoot", "RetireCARoot", "ForgetRequests", "Batch", "SetPublicCertificate", "DeletePublicCertificate",
    "SetAcmeAccount", *ACL_COMMANDS,
})  # fmt: skip
"""Commands that a client agent may not write. Otherwise one stolen host could add a root certificate, and so take any
identity, or give itself a management token. Batches, which may hold such commands, go by ``batch.write``."""
QUERIES_SERVERS_ONLY = frozenset({"internal.ca_signing_material", "acl.tokens"})
"""Queries that a client agent may not ask: they return the certificate authority's sealed key and tokens."""
VERBS_SERVERS_ONLY = frozenset({"raft.add_peer", "raft.leave", "raft.standing"})
"""Verbs that a client agent may not use: a server joins by asking for itself, with a server's certificate."""

TOKEN_QUERIES = ("kv.", "acl.token", "acl.list")
"""Beginnings of the queries whose answer depends on the token that they come with."""


def command_name(raw: bytes | bytearray | memoryview | msgspec.Raw) -> str:
    """Return a command's tag from its MessagePack form, an array led by a short text. Raises BadRequest."""
    head = bytes(memoryview(raw)[:64])
    if not head or not 0x90 <= head[0] <= 0x9F:
        raise BadRequest("malformed command: expected an array that starts with the command name")
    if len(head) > 1 and 0xA0 <= head[1] <= 0xBF:
        name = head[2 : 2 + (head[1] & 0x1F)]
        if len(name) == head[1] & 0x1F and name.isascii():
            return name.decode()
    raise BadRequest("malformed command: its name is not a short string")


_encoder = msgspec.msgpack.Encoder()


def encode(body: Any) -> bytes:
    """Return a body's bytes."""
    return _encoder.encode(body)


def decode(data: bytes, kind: type[T]) -> T:
    """Parse a body. Raises BadRequest that names the field."""
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise BadRequest(f"malformed {kind.__name__}: {error}") from None


def read_mode(text: str) -> ReadMode:
    """Return the mode. Raises BadRequest."""
    for mode in READ_MODES:
        if mode == text:
            return mode
    raise BadRequest(f"read mode must be one of {', '.join(READ_MODES)}, not {text!r}")
