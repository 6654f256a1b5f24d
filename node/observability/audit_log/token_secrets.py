"""Finds token secrets where IDs belong. Both are UUIDs, so people mix them up."""

from collections.abc import Collection

import msgspec

from node.backend.acl.tokens import hash_secret
from node.backend.protocol.audit_log_rpcs import Record
from node.observability.audit_log.redaction import HIDDEN
from raftstate.model.rows.acl import Token
from raftstate.model.values.uuids import UUID
from raftstate.state.store import Store


def is_secret(store: Store, text: str) -> bool:
    """Whether a text is the secret of a stored token, in either case."""
    return any(hash_secret(form) in store.tokens.by_secret_hash for form in {text, text.lower(), text.upper()})


def has_secret_accessor(store: Store, token: Token) -> bool:
    """Whether a token's accessor ID is its own secret, or that of another token."""
    return hash_secret(token.accessor_id) == token.secret_hash or is_secret(store, token.accessor_id)


def secrets_in(store: Store, record: Record) -> set[str]:
    """Return the UUIDs in a record that are secrets."""
    return {text for text in UUID.findall(msgspec.json.encode(record).decode()) if is_secret(store, text)}


def without_secrets(record: Record, secrets: Collection[str]) -> Record:
    """Return a record with these UUIDs hidden."""
    if not secrets:
        return record
    text = UUID.sub(lambda match: HIDDEN if match[0] in secrets else match[0], msgspec.json.encode(record).decode())
    return msgspec.json.decode(text, type=Record)
