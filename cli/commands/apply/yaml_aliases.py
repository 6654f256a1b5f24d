"""Limits how much the aliases of a YAML file may repeat. Aliases of aliases grow exponentially. Pure."""

from typing import Any

from raftstate.model.values.bounds import TOO_DEEP

NODE_BYTES = 64
"""What a value counts beside its text."""
REPEATED_BYTES_MAX = 64 << 20
"""Enough for 1,000 intentions that share 100 permissions."""
REPEATED_BYTES_PER_CHAR = 100
"""A file may repeat so much more for each of its own characters."""


class TooRepetitive(Exception):
    """A file's aliases exceed their budget."""


class AliasBudget:
    """Counts the aliases of one file while it is parsed, because ``<<`` copies before any value is returned."""

    def __init__(self, file_chars: int) -> None:
        self._limit_bytes = REPEATED_BYTES_MAX + REPEATED_BYTES_PER_CHAR * file_chars
        self._repeated_bytes = 0
        self._sizes: dict[Any, int] = {}

    def spend(self, node: Any) -> None:
        """Count an alias of one of PyYAML's nodes. Raises TooRepetitive."""
        if node.end_mark is None:  # it contains this alias
            raise TooRepetitive(TOO_DEEP)
        self._repeated_bytes += self._size(node)
        if self._repeated_bytes > self._limit_bytes:
            raise TooRepetitive(
                f"its aliases repeat more than {self._limit_bytes >> 20} MiB: use fewer, or split the file"
            )

    def _size(self, node: Any) -> int:
        if node.id == "scalar":
            return NODE_BYTES + len(node.value)
        if node not in self._sizes:
            children = node.value if node.id == "sequence" else [item for pair in node.value for item in pair]
            self._sizes[node] = NODE_BYTES + sum(map(self._size, children))
        return self._sizes[node]
