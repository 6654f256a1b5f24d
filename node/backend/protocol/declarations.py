"""How an operator RPC is declared: any server operation other than reading and writing the state store.

An RPC is a subclass of `OperatorRpc`. Its fields are its parameters, its type argument is its result, and its `Spec`
holds every decision that depends on which RPC it is. It is sent as a name and a map of its fields
(`node.backend.protocol.wire.OperatorRequest`), because servers of other releases may know fewer or more fields.
"""

import uuid
from collections.abc import Mapping
from enum import Enum, IntEnum, auto
from typing import Annotated, Any, ClassVar, override

import msgspec

from node.backend.interface import QUERY_TIMEOUT_S, Reads
from node.errors import BadRequest
from raftstate.acl import READ, WRITE

Text = Annotated[str, msgspec.Meta(min_length=1)]
Params = Mapping[str, Any]

SLOW_S = 35.0
"""The timeout of an RPC that may take longer than a query."""


class Callers(IntEnum):
    """Who may send an RPC or a query. Each member includes those before it."""

    NOBODY = auto()
    """It only runs within the node's own process."""
    SERVERS = auto()
    AGENTS = auto()
    """The client agents of this datacenter."""
    DATACENTERS = auto()
    """Federated datacenters."""


class Retry(Enum):
    """What a caller does if an attempt fails after it may have been received."""

    SAFE = auto()
    """Repeat it. Whether a failed attempt ran makes no difference to the caller."""
    IDEMPOTENT = auto()
    """Repeat it. If no attempt succeeds, the outcome is unknown."""
    ONCE = auto()
    """Report that the outcome is unknown. A server that forwards it to the leader does repeat it, and sets the
    parameter ``asked`` to the leader that received the previous attempt."""


class Reveals(Enum):
    """What a result may reveal. An agent filters it for its callers, but a server cannot filter it for another
    datacenter, whose token must therefore be able to read all of it."""

    NOTHING = auto()
    CATALOG = auto()
    """Any service or node."""
    CLUSTER = auto()
    """What ``operator = "read"`` shows."""


class Need(msgspec.Struct, frozen=True):
    """A permission that the caller's token needs, unless the caller is a server."""

    resource: str
    access: int
    name: str = ""
    unless_registered: bool = False
    """Whether a node needs no token if the service ``name`` is registered on it."""
    without_acls: str = ""
    """If set, only servers may call where no token is checked, and others get this error."""
    also: Need | None = None
    """A further permission that is needed."""


OPERATOR_READ = Need("operator", READ)
OPERATOR_WRITE = Need("operator", WRITE)


class Spec(msgspec.Struct, frozen=True):
    """The declaration of an RPC. The defaults are the most restrictive values."""

    name: str
    callers: Callers
    permission: Need | None
    """None if it is public, or if its handler checks the token."""
    retry: Retry
    on_leader: bool = False
    timeout_s: float = QUERY_TIMEOUT_S
    """How long a client agent waits for the result."""
    reveals: Reveals = Reveals.CLUSTER
    for_any_request: bool = False
    """Whether an HTTP handler may run it for a token that lacks ``operator = "write"``; see `FilteredBackend`."""
    caller_field: str = ""
    """The parameter that the server sets to the calling node's name, so that a node acts only for itself."""
    carries_command: bool = False
    """Whether it writes its parameter ``command`` to the log, and its result is an `Outcome`."""


RPCS: dict[str, type[OperatorRpc[Any]]] = {}
"""The RPCs of all imported modules, by name."""


class OperatorRpc[Result](msgspec.Struct, frozen=True, omit_defaults=True):
    """Base class of all operator RPCs. ``Result`` is the result type."""

    spec: ClassVar[Spec]

    @override
    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        if not isinstance(vars(cls).get("spec"), Spec):
            raise TypeError(f"{cls.__name__} must declare its name, callers, permission and retry rule in `spec`")
        if not getattr(vars(cls).get("__orig_bases__", [None])[0], "__args__", None):
            raise TypeError(f"{cls.__name__} must declare its result type, as in OperatorRpc[None]")
        if (other := RPCS.setdefault(cls.spec.name, cls)) is not cls:
            raise TypeError(f"{cls.__name__} has the same name as {other.__name__}")

    @classmethod
    def spec_for(cls, params: Params) -> Spec:
        """Return the declaration for one call, whose parameters are not validated yet. Raises BadRequest."""
        return cls.spec


def spec_of(name: str, params: Params) -> Spec:
    """Return the declaration for a call. An RPC of a newer release is treated like an operator's write."""
    kind = RPCS.get(name)
    return Spec(name, Callers.DATACENTERS, OPERATOR_WRITE, Retry.ONCE) if kind is None else kind.spec_for(params)


def with_request_id(name: str, params: Params) -> dict[str, Any]:
    """Return a copy of an RPC's parameters that is safe to retry: with a request ID, if the RPC has that field."""
    if name in RPCS and "request_id" in RPCS[name].__struct_fields__:
        return {**params, "request_id": params.get("request_id") or uuid.uuid4().hex}
    return dict(params)


def encode_rpc(request: OperatorRpc[Any]) -> dict[str, Any]:
    """Return an RPC's parameters as they are sent."""
    params: dict[str, Any] = msgspec.to_builtins(request, builtin_types=(bytes,))
    return params


def decode_rpc[V: OperatorRpc[Any]](kind: type[V], params: Params) -> V:
    """Decode a received RPC. Raises BadRequest, which names the invalid field."""
    try:
        request: V = msgspec.convert(dict(params), kind)
    except msgspec.ValidationError as error:
        raise BadRequest(f"{kind.spec.name}: {error}") from None
    return request


async def call_operator[A](backend: Reads, request: OperatorRpc[A]) -> A:
    """Run an operator RPC, on the leader if it requires that. Raises NodeError."""
    response: A = await backend.operator(request.spec.name, encode_rpc(request))
    return response
