"""Simulated partitions, for local clusters only (``fault_injection = true``).

A node drops every raft and RPC message to and from the peers that it blocks. With `one_way` it drops only the
messages from them. The cluster supervisor configures the nodes on both sides of a partition.
"""

import logging
from collections.abc import Iterable

from node.errors import Refused

log = logging.getLogger("lictor.faults")


class FaultFilter:
    """The peers whose messages this node drops, by node name."""

    def __init__(self, *, enabled: bool) -> None:
        self._enabled = enabled
        self._blocked: frozenset[str] = frozenset()
        self._one_way = False

    @property
    def blocked(self) -> frozenset[str]:
        """The currently blocked peers."""
        return self._blocked

    def blocks(self, node: str, direction: str = "in") -> bool:
        """Return whether messages from `node` ("in") or to it ("out") are dropped."""
        return node in self._blocked and (direction == "in" or not self._one_way)

    def block(self, nodes: Iterable[str], *, one_way: bool = False) -> list[str]:
        """Block exactly these peers; an empty list ends the partition. Raises Refused if fault injection is off."""
        if not self._enabled:
            raise Refused(
                "fault injection is off: set cluster.fault_injection = true (local clusters only)", http_status=403
            )
        self._blocked = frozenset(nodes)
        self._one_way = one_way
        direction = "from" if one_way else "to and from"
        log.warning("faults: messages are dropped %s: %s", direction, ", ".join(sorted(self._blocked)) or "none")
        return sorted(self._blocked)
