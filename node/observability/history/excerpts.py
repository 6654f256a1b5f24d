"""Cuts the changes that a listing does not need out of a large record, before they are decoded. Pure."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import msgspec

from node.backend.protocol.history_rpcs import RowChange, WriteRecord
from node.observability.history.name_index import Condition

WHOLE_BYTES_MAX = 2048
"""A smaller record is decoded more quickly than it is cut."""


class _Undecoded(WriteRecord, gc=False):
    changes: list[msgspec.Raw]  # type: ignore[assignment]


_records = msgspec.msgpack.Decoder(_Undecoded)
_changes = msgspec.msgpack.Decoder(RowChange)


def positions_with(needles: Sequence[bytes], items: Sequence[bytes]) -> list[int]:
    """Return the positions of the items that contain a needle, in order."""
    return sorted({number for needle in needles for number, data in enumerate(items) if data.find(needle) >= 0})


class Excerpt(NamedTuple):
    """Keeps the changes with a needle. One example of the others is enough to tell that there are some."""

    example_needles: Sequence[bytes] = ()
    example_conditions: Sequence[Condition] = ()
    """Every example meets them, so a name index gives fewer needles."""
    is_example: Callable[[RowChange], bool] = bool

    def of(self, record: bytes, needles: Sequence[bytes]) -> bytes:
        """Return an encoded record with at least those changes."""
        if len(record) <= WHOLE_BYTES_MAX or b"" in needles:
            return record
        cut = _records.decode(record)
        encoded = list(map(bytes, cut.changes))
        kept = set(positions_with(needles, encoded))
        for number in positions_with(self.example_needles, encoded):
            if number not in kept and self.is_example(_changes.decode(encoded[number])):
                kept.add(number)
                break
        cut.changes = [cut.changes[number] for number in sorted(kept)]
        return msgspec.msgpack.encode(cut)
