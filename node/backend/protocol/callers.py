"""On whose behalf a task works. Writes and operator RPCs carry this to the servers, for the audit log."""

from contextvars import ContextVar
from typing import override

import msgspec

API = "api"
AGENT = "agent"
SERVER = "server"
LEADER = "leader"
REPLICATION = "replication"
UNKNOWN = "unknown"
"""The origins of an action: an HTTP request, or the component that acted on its own."""
NAME_CHARS_MAX = 200
SECRET_CHARS_MAX = 512
"""No ACL token has a longer secret."""


class Caller(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Who asked for an action. The first server that receives it replaces what the sender cannot vouch for."""

    origin: str
    node: str = ""
    address: str = ""
    """The HTTP client's IP address, as ``node`` saw it."""
    token: str = ""
    """The secret of the request's ACL token."""
    datacenter: str = ""
    """Empty for this one."""

    @override
    def __repr__(self) -> str:
        return f"Caller({self.origin!r}, {self.node!r}, {self.address!r})"


class ActingFor:
    """Sets the caller within a ``with`` block. A task that outlives the block no longer acts for that caller."""

    __slots__ = ("_reset", "caller")

    def __init__(self, caller: Caller | None) -> None:
        self.caller = caller

    def __enter__(self) -> None:
        self._reset = _scope.set(self)

    def __exit__(self, *_: object) -> None:
        self.caller = None
        _scope.reset(self._reset)


_scope: ContextVar[ActingFor | None] = ContextVar("caller", default=None)


def current_caller() -> Caller | None:
    """Return the current task's caller; None if this node acts on its own."""
    scope = _scope.get()
    return None if scope is None else scope.caller


def without_token(caller: Caller | None) -> Caller | None:
    """Return a caller for another datacenter, which identifies it by the token that it checks."""
    return caller and msgspec.structs.replace(caller, token="")


def from_datacenter(claimed: Caller | None, datacenter: str, token: str) -> Caller:
    """Return the caller of a request from another datacenter, which vouches for its own node and client."""
    claimed = claimed or Caller(API)
    node = " in ".join(filter(None, (claimed.node, claimed.datacenter)))
    return _bounded(claimed, node, token, datacenter)


def from_agent(claimed: Caller | None, node: str, token: str) -> Caller:
    """Return the caller of a request from the agent whose certificate names ``node``."""
    return _bounded(claimed or Caller(AGENT), node, token, "")


def _bounded(claimed: Caller, node: str, token: str, datacenter: str) -> Caller:
    origin = API if claimed.origin == API else AGENT
    address = claimed.address[:NAME_CHARS_MAX]
    return Caller(origin, node[:NAME_CHARS_MAX], address, token[: SECRET_CHARS_MAX + 1], datacenter)
