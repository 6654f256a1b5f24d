"""The requests and responses of calls to another cluster."""

from contextvars import ContextVar
from typing import Annotated

import msgspec

from node.backend.protocol.callers import Caller
from node.backend.protocol.wire import QueryReply

WATCH = "watch"
"""Within `wire.REMOTE_STREAM`: streams a `RemoteResult` for each change of a query."""
HOPS_MAX = 3
hops: ContextVar[int] = ContextVar("hops", default=0)
"""The number of links that the current request has crossed."""


class RemoteRequest(msgspec.Struct, frozen=True, array_like=True):
    """A call for the servers of ``datacenter``.

    It is wrapped in a method of its own because a server must never run it by mistake in its own datacenter.
    """

    datacenter: str
    method: str
    body: bytes
    hops: int = 0
    timeout_s: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    """If set, a relaying server waits this long for the response, not counting the time for the transfer."""
    caller: Caller | None = None
    host_token_id: str = ""
    """Set by a server for a read with a host's token; see `node.backend.acl.host_tokens`. It is never relayed."""


class RemoteResult(msgspec.Struct, frozen=True, array_like=True):
    """The result of a remote query."""

    reply: QueryReply
    outage: str = ""
    """If this is the last known result of a datacenter that cannot be reached: the reason."""
    token_version: bytes = b""
    """If a server relays its watch: the version of the token that it knows."""
