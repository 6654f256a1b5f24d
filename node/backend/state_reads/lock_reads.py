"""Recognizes the reads with which a lock's holder may be watching its lock. Pure."""

from typing import Any

from raftstate.model.rows.kv import KVEntry

LOCK_QUERIES = frozenset({"kv.get", "kv.list", "session.info", "session.list", "session.node"})


def shows_lock(query: str, value: Any) -> bool:
    """Whether a query's result has a session, or a key that a session holds."""
    if query not in LOCK_QUERIES or not value:
        return False
    rows = value if isinstance(value, list | tuple) else (value,)
    return any(not isinstance(row, KVEntry) or row.session for row in rows)
