"""The outcomes of recent requests, so that a retry gets the original outcome."""

from typing import Any, override

import msgspec

from raftstate.model.levels import fields_since
from raftstate.model.rows.catalog import Upstream
from raftstate.model.rows.intention import Intention
from raftstate.state.refusal import Refusal
from raftstate.state.request_ids import GENERATED
from raftstate.state.table import Table, UndoLog

_NEW_FIELDS = {"SourceName": fields_since(Intention, 2), "LocalBindPort": fields_since(Upstream, 2)}
"""The fields of intentions and upstreams that 0.3.0 lacks, by a key that identifies the type.

A result that was loaded from a snapshot has no other type information.
"""
_SCALARS = frozenset((str, int, bool, bytes, float, type(None)))
SMALL_BYTES_MAX = 512
"""A result up to this size is kept for as long as its ID."""


class Request(msgspec.Struct, frozen=True, array_like=True):
    """A remembered outcome, for a retry of the same request."""

    request_id: str
    index: int
    at_us: int
    value: Any = None
    refusal: Refusal | None = None
    fingerprint: bytes = b""
    """See `request_ids.is_retry`. Older releases stored none; an empty fingerprint matches any command."""


class Requests(Table[str, Request]):
    """Outcomes by request id, oldest first."""

    name, row_type, keyed_by = "requests", Request, "request_id"

    def __init__(self, undo_log: UndoLog) -> None:
        super().__init__(undo_log)
        self.weight = 0
        """The total size of the non-scalar values, in bytes."""
        self.large: dict[str, Request] = {}
        """The requests whose values are above `SMALL_BYTES_MAX`."""
        self.generated = 0
        """How many of the IDs are `GENERATED`."""

    @override
    def reindex(self, key: str, old: Request | None, new: Request | None) -> None:
        if old is not None:
            self.weight -= _weight(old)
            self.large.pop(key, None)
            self.generated -= key.startswith(GENERATED)
        if new is not None:
            weight = _weight(new)
            self.weight += weight
            if weight > SMALL_BYTES_MAX:
                self.large[key] = new
            self.generated += key.startswith(GENERATED)

    @override
    def digest_input(self, key: str, row: Request) -> Any:
        """Omit what differs between releases: the message of a rejection, and unused new fields in a result."""
        if row.refusal is not None:
            return msgspec.structs.replace(row, refusal=Refusal(row.refusal.code, ""))
        return msgspec.structs.replace(row, value=_without_new_fields(row.value))

    def rows_over_size(self, weight_max: int) -> int:
        """Return how many of the oldest rows must be dropped to bring the total size down to ``weight_max`` bytes."""
        weight, count = self.weight, 0
        for row in self.rows.values():
            if weight <= weight_max:
                break
            weight -= _weight(row)
            count += 1
        return count


def _without_new_fields(value: Any) -> Any:
    if isinstance(value, msgspec.Struct):
        value = msgspec.to_builtins(value, builtin_types=(bytes,))
    if isinstance(value, list | tuple):
        return [item if type(item) in _SCALARS else _without_new_fields(item) for item in value]
    if not isinstance(value, dict):
        return value
    new = _new_fields_of(value)
    return {
        key: item if type(item) in _SCALARS else _without_new_fields(item)
        for key, item in value.items()
        if item or key not in new
    }


def _new_fields_of(row: dict[str, Any]) -> frozenset[str]:
    for marker, fields in _NEW_FIELDS.items():
        if marker in row:
            return fields
    return frozenset()


def _weight(row: Request) -> int:
    """Return a result's size as 0.3.0 counts it, because all servers must drop the same rows."""
    value = row.value
    if value is None or isinstance(value, (bool, int, str)):
        return 0
    encoded = msgspec.msgpack.encode(value)
    return len(msgspec.msgpack.encode(_without_new_fields(value)) if b"Peer" in encoded else encoded)
