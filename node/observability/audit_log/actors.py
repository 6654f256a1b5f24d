"""Turns what a node claims about a caller into the actor that the audit log and the history record.

The origin is ``unknown`` for the writes in the first second of a new cluster.
"""

from collections.abc import Callable, Mapping
from typing import Any

from msgspec import json
from msgspec.structs import replace

from node.backend.acl.tokens import caller_token, lookup_key
from node.backend.protocol.audit_log_rpcs import Actor
from node.backend.protocol.callers import (
    API,
    NAME_CHARS_MAX,
    REPLICATION,
    SERVER,
    Caller,
    current_caller,
    from_agent,
    from_datacenter,
)
from node.config import settings
from node.observability.audit_log.redaction import HIDDEN, public_text
from node.observability.audit_log.token_secrets import has_secret_accessor
from node.security.tls.contexts import Peer
from raftstate.model.rows.acl import ANONYMOUS_ID, LOGIN_IDENTITY
from raftstate.model.rows.kv import AUDIT_LOG_KEY
from raftstate.state.replication_tables import replication_state
from raftstate.state.store import Store

CACHE_SIZE = 1024
DESCRIPTION_CHARS_MAX = 80
_ANTI_ENTROPY = frozenset({"CatalogRegister", "DeregisterService", "DeregisterCheck"})
"""An agent sends these with the service's token, which need not be that of the request that caused them."""


def identity_text(claims: Mapping[str, str]) -> str:
    """Return the claims of a login as its token's actor shows them."""
    text = " ".join(f"{name}={value}" for name, value in claims.items() if value)
    return public_text(text.encode(errors="replace").decode(), lambda _: "…")[:NAME_CHARS_MAX]


class Actors:
    """One server's view of who is calling."""

    def __init__(self, store: Callable[[], Store], node: str, *, enabled: bool, has_acls: bool) -> None:
        self.store = store
        self._enabled = enabled
        self._has_acls = has_acls
        self._own = Caller(SERVER, node)
        self._encoded: dict[Caller, tuple[str, Any, str]] = {}
        """By caller: the hash of its token, the token's row, and the actor in JSON."""

    @property
    def is_needed(self) -> bool:
        """Whether any server may have the audit log on."""
        return self._enabled or AUDIT_LOG_KEY in self.store().kv.rows

    def of_task(self, command: str) -> Caller:
        """Return the caller of a write that the current task makes."""
        caller = current_caller()
        if caller is None:
            return self._own
        token = self._token(caller, caller_token.get(), command)
        return caller if token == caller.token else replace(caller, token=token)

    def of_call(self, peer: Peer, claimed: Caller | None, token: str, command: str = "") -> Caller:
        """Return the caller of an RPC that was authorized with ``token``. Only servers are believed."""
        if peer.role == settings.SERVER:
            return claimed or Caller(SERVER, peer.node)
        if not peer.node:
            return from_datacenter(claimed, peer.datacenter, token)
        return from_agent(claimed, peer.node, self._token(claimed, token, command) if claimed else token)

    def _token(self, caller: Caller, authorizing: str, command: str) -> str:
        if not authorizing or caller.token in ("", authorizing):
            return authorizing or caller.token
        is_cause = command in _ANTI_ENTROPY and lookup_key(caller.token) in self.store().tokens.by_secret_hash
        return caller.token if is_cause else authorizing

    def knows(self, caller: Caller) -> bool:
        """Whether `actor` can name a caller's token."""
        secret_hash = lookup_key(caller.token)
        return not (self._has_acls and secret_hash) or secret_hash in self.store().tokens.by_secret_hash

    def actor(self, caller: Caller | None) -> Actor:
        """Return a caller with the identity of its token."""
        caller = caller or self._own
        store = self.store()
        accessor_id = ""
        description = ""
        datacenter = caller.datacenter
        method = ""
        identity = ""
        if caller.origin == REPLICATION and (state := replication_state(store)) is not None:
            datacenter = state.primary.datacenter
        if self._has_acls and (secret_hash := lookup_key(caller.token)):
            row = store.tokens.by_secret_hash.get(secret_hash)
            accessor_id, description = (row.accessor_id, row.description) if row else ("", "an unknown token")
            if row and has_secret_accessor(store, row):
                accessor_id = HIDDEN
            if row and row.auth_method:
                method = row.auth_method
                identity = str(row.document.get(LOGIN_IDENTITY, ""))
        elif self._has_acls and caller.origin == API:
            accessor_id = ANONYMOUS_ID
            description = "anonymous"
        description = public_text(description, lambda _: "…")[:DESCRIPTION_CHARS_MAX]
        return Actor(
            caller.origin, accessor_id, description, caller.node, caller.address, datacenter, method, identity
        )

    def for_log(self, caller: Caller | None) -> str:
        """On the leader: return the actor of a write for its envelope."""
        caller = caller or self._own
        tokens = self.store().tokens.by_secret_hash
        cached = self._encoded.get(caller)
        if cached is None or tokens.get(cached[0]) is not cached[1] or caller.origin == REPLICATION:
            if len(self._encoded) >= CACHE_SIZE:
                self._encoded.clear()
            secret_hash = lookup_key(caller.token)
            cached = secret_hash, tokens.get(secret_hash), json.encode(self.actor(caller)).decode()
            self._encoded[caller] = cached
        return cached[2]
