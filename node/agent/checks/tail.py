"""The last bytes of an output that may be long."""

from __future__ import annotations


class Tail:
    """Keeps the last ``limit`` bytes of a stream, and counts the total."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.kept = b""
        self.total = 0

    def add(self, data: bytes) -> None:
        """Append data."""
        self.total += len(data)
        self.kept = (self.kept + data)[-self._limit :]

    def text(self) -> str:
        """Return the kept text. If it was truncated, prefix the total size in Consul's format."""
        kept = self.kept.decode(errors="replace")
        if self.total == len(self.kept):
            return kept
        return f"Captured {len(self.kept)} of {self.total} bytes\n...\n{kept}"
