"""The last bytes of an output that may be long."""


class Tail:
    """Keeps the last ``limit`` bytes of a stream, and counts the total."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.data = b""
        self.total = 0

    def add(self, data: bytes) -> None:
        """Append data."""
        self.total += len(data)
        self.data = (self.data + data)[-self._limit :]

    def text(self) -> str:
        """Return the kept text. If it was truncated, prefix the total size in Consul's format."""
        text = self.data.decode(errors="replace")
        if self.total == len(self.data):
            return text
        return f"Captured {len(self.data)} of {self.total} bytes\n...\n{text}"
