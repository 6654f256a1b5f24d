"""Lets the leader confirm what another node has authorized from its own copy of a token.

That copy may be outdated. So a request records the version of each token that it looks up, and sends the versions
with its calls to the leader. If one differs from the leader's, the leader executes nothing and raises
`OutdatedToken`. The request then runs again, with the leader's tokens. An unchanged token costs no round trip.

The leader cannot simply repeat the checks, because it does not see those of HTTP routes and filters.
"""

import time
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from hashlib import blake2b

from node.backend.protocol.wire import TokenVersions, encode
from node.errors import OutdatedToken
from raftstate.model.rows.acl import Grants

ATTEMPTS_MAX = 3


def version_of(grants: Grants) -> bytes:
    """Return a value that changes whenever a token's permissions do."""
    return blake2b(encode(grants), digest_size=16).digest()


class TokenLookups:
    """The tokens that are looked up within a ``with`` block. A task that outlives the block sends no versions."""

    __slots__ = ("_inherited", "_is_settled", "_reset", "at_leader", "elapsed_s", "versions")

    def __init__(self, inherited: TokenVersions = (), *, at_leader: bool = False, elapsed_s: float = 0.0) -> None:
        """``inherited``: those of the node that sent the request. ``at_leader``: whether to bypass local copies."""
        self.at_leader = at_leader
        self.elapsed_s = elapsed_s
        """How long the request's earlier runs have taken."""
        self.versions: dict[str, bytes] = {}
        """By the hash of the secret: the version that was looked up first."""
        self._inherited = inherited
        self._is_settled = False

    def __enter__(self) -> TokenLookups:
        self._reset = _current.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        self.at_leader = False
        self._is_settled = True
        _current.reset(self._reset)


_current: ContextVar[TokenLookups | None] = ContextVar("token_lookups", default=None)


def current_lookups() -> TokenLookups | None:
    """Return the lookups of the current request; None if this node acts on its own."""
    return _current.get()


def unconfirmed_versions() -> TokenVersions:
    """Return the versions to send with a call that the leader executes."""
    lookups = _current.get()
    if lookups is None or lookups._is_settled:
        return ()
    return (*lookups._inherited, *lookups.versions.items())


def remaining_wait_s(wait_s: float) -> float:
    """Return what is left of a blocking query's wait, which must not start again when the request does."""
    lookups = _current.get()
    return wait_s if lookups is None else max(0.0, wait_s - lookups.elapsed_s)


def record_write() -> None:
    """Record that the current request has had an effect. It is authorized now, and must not run again."""
    if (lookups := _current.get()) is not None:
        lookups._is_settled = True


async def with_current_tokens[T](request: Callable[[], Awaitable[T]], inherited: TokenVersions = ()) -> T:
    """Authorize and serve a request; again with the leader's tokens, if this node's were outdated.

    Raises OutdatedToken if one of the ``inherited`` versions is outdated, which only their sender can correct.
    """
    rejected: list[dict[str, bytes]] = []
    started_at = time.monotonic()
    elapsed_s = 0.0
    while True:
        with TokenLookups(inherited, at_leader=bool(rejected), elapsed_s=elapsed_s) as lookups:
            try:
                return await request()
            except OutdatedToken:
                may_help = bool(lookups.versions) and lookups.versions not in rejected
                rejected.append(lookups.versions)
                if not may_help or lookups._is_settled or len(rejected) >= ATTEMPTS_MAX:
                    raise
        elapsed_s = time.monotonic() - started_at
