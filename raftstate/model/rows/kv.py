"""Key/value entries and sessions, in the format of Consul's API."""

from collections.abc import Sequence

import msgspec

from raftstate.model.wire import Row, Wire

BEHAVIOR_RELEASE, BEHAVIOR_DELETE = "release", "delete"
DEFAULT_LOCK_DELAY_NS = 15_000_000_000
RESERVED_PREFIX = "_lictor/"
"""Prefix of Lictor's internal keys. They are read-only, and visible only to requests that name the prefix."""
INTERNAL_PREFIX = "_lictor/internal/"
"""Keys under this prefix belong to the servers. Listings omit them unless they request this prefix."""
EVENTS_PREFIX = RESERVED_PREFIX + "events/"
LINEAGE_KEY = INTERNAL_PREFIX + "lineage"
"""See `node.server.lineage.stored`."""
HISTORY_PURGE_KEY = INTERNAL_PREFIX + "history-purge"
AUDIT_LOG_KEY = INTERNAL_PREFIX + "audit-log-key"
"""Has the random key of the audit log's hashes. It exists once a leader has had the audit log on."""

VALUE_BYTES_DEFAULT = 512 * 1024
"""The default limit of a value, as in Consul. Up to level 11, the state machine has this limit too."""


def group_keys(keys: Sequence[str], prefix: str, separator: str) -> list[str]:
    """Return the distinct keys, each truncated after the first separator that follows the prefix."""
    start, width = len(prefix), len(separator)
    ends = ((key, key.find(separator, start)) for key in keys)
    return list(dict.fromkeys(key if at < 0 else key[: at + width] for key, at in ends))


class KVEntry(Row, frozen=True):
    """One key. JSON shows the value in base64, and ``null`` when it is empty."""

    lock_index: int
    """How many times the lock on this key was acquired."""
    key: str
    flags: int
    value: bytes | None
    session: str | msgspec.UnsetType = msgspec.UNSET
    """The session that holds the lock; omitted if there is none."""


class ServiceCheck(Wire, frozen=True):
    """A check of a service that a session depends on."""

    id: str
    namespace: str = ""


class Session(Row, frozen=True):
    """A session, which holds locks until its node or one of its checks fails, or its TTL expires."""

    id: str
    node: str
    name: str = ""
    lock_delay: int = DEFAULT_LOCK_DELAY_NS
    """Nanoseconds after the session ends during which its keys cannot be locked."""
    behavior: str = BEHAVIOR_RELEASE
    ttl: str = ""
    node_checks: tuple[str, ...] = ("serfHealth",)
    service_checks: tuple[ServiceCheck, ...] = ()
