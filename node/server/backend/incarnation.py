"""Names the cluster's *incarnation*: a period in which each index stands for one state.

The name is random, and kept only in memory, because a disk can be rolled back. Followers copy the leader's name, so
it survives elections and rolling restarts. A leader that has no name for its state draws one: after a restore, or if
it has followed no leader since it started. A new name thus means that writes *may* have been lost. Client agents then
read everything again; see `node.agent.servers.incarnation`.
"""

import os
from collections.abc import Callable

NAME_BYTES = 8


class Incarnation:
    """What one server knows about the name. ``state`` returns an object that changes when the state is replaced."""

    def __init__(self, state: Callable[[], object]) -> None:
        self._state = state
        self._named_state: object = None
        self._name = b""

    @property
    def name(self) -> bytes:
        """Empty until a leader has named this server's state."""
        return self._name if self._named_state is self._state() else b""

    def follow(self, name: bytes) -> None:
        """Take the leader's name."""
        self._name = name
        self._named_state = self._state()

    def lead(self) -> bytes:
        """Return the name, or draw one. Call it only after a quorum has confirmed that this server leads."""
        if not self.name:
            self.follow(os.urandom(NAME_BYTES))
        return self._name
