"""The tokens of recent remote reads. Resolving a token would take a quarter of the time to serve such a read."""

from __future__ import annotations

import weakref
from collections.abc import Callable

from node.access.tokens import Principal
from raftstate.state.acl import ACL
from raftstate.state.store import Store

TOKENS_MAX = 256


class RecentTokens:
    """Caches principals until any token, policy or role changes. Tokens that expire are resolved every time."""

    def __init__(self, store: Callable[[], Store], resolve: Callable[[str], Principal | None]) -> None:
        """``store`` returns the current state, which a restore replaces. ``resolve`` reads from that state."""
        self._store, self._resolve = store, resolve
        self._principals: dict[str, Principal] = {}
        self._version: tuple[object, int] | None = None

    def principal(self, secret: str) -> Principal | None:
        """Return a secret's principal, or None if it is invalid or cannot be resolved without waiting."""
        store = self._store()
        version = weakref.ref(store), store.changed_at(ACL)
        if version != self._version or len(self._principals) >= TOKENS_MAX:
            self._principals, self._version = {}, version
        principal = self._principals.get(secret) or self._resolve(secret)
        if principal is not None and principal.expires_at is None:
            self._principals[secret] = principal
        return principal
