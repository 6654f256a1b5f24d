"""The outcomes of recent requests, so that a retry gets the original outcome."""

from __future__ import annotations

from typing import Any

import msgspec

from raftstate.state.refusal import Refusal
from raftstate.state.table import Table, UndoLog


class Request(msgspec.Struct, frozen=True, array_like=True):
    """A remembered outcome, for a retry of the same request."""

    request_id: str
    index: int
    at_us: int
    value: Any = None
    refusal: Refusal | None = None
    fingerprint: bytes = b""
    """The command's fingerprint. Older releases stored none; an empty fingerprint matches any command."""


class Requests(Table[str, Request]):
    """Outcomes by request id, oldest first."""

    name, row_type, keyed_by = "requests", Request, "request_id"

    def __init__(self, undo_log: UndoLog) -> None:
        super().__init__(undo_log)
        self.weight = 0
        """The total size of the non-scalar values, in bytes."""

    def reindex(self, key: str, old: Request | None, new: Request | None) -> None:
        if old is not None:
            self.weight -= _weight(old)
        if new is not None:
            self.weight += _weight(new)

    def digest_input(self, key: str, row: Request) -> Any:
        """Omit the message of a rejection, because releases may word it differently."""
        return row if row.refusal is None else msgspec.structs.replace(row, refusal=Refusal(row.refusal.code, ""))

    def rows_over_size(self, weight_max: int) -> int:
        """Return how many of the oldest rows must be dropped to bring the total size down to ``weight_max`` bytes."""
        weight, count = self.weight, 0
        for row in self.rows.values():
            if weight <= weight_max:
                break
            weight -= _weight(row)
            count += 1
        return count


def _weight(row: Request) -> int:
    value = row.value
    return 0 if value is None or isinstance(value, (bool, int, str)) else len(msgspec.msgpack.encode(value))
