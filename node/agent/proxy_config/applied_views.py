"""Translates the versions that a proxy acknowledges into the indexes of its views. Pure."""

from collections import deque

import msgspec

from node.backend.protocol.enforcement_rpcs import Reason

PENDING_MAX = 64
STALLED_AFTER_S = 2.5
"""A proxy normally confirms within this time, even an Envoy that drains."""
RIVAL_GONE_AFTER_S = 5.0
"""An Envoy whose stream is rejected tries again at least every 2 s."""


class Inputs(msgspec.Struct, frozen=True):
    """What a proxy's decisions about calls are built from."""

    views: dict[str, int]
    """The index of each view, by its canonical key. Views arrive in any order, so one index would not do."""
    leaf_root: str = ""
    default_allow: bool = False


class _Pending(msgspec.Struct, frozen=True):
    version: int
    inputs: Inputs
    since: float


class AppliedViews:
    """The inputs that one stream's proxy has applied."""

    def __init__(self) -> None:
        self.inputs: Inputs | None = None
        """None until the proxy has applied a complete configuration."""
        self._version = 0
        self._pending: deque[_Pending] = deque()
        self._rivals: dict[Reason, float] = {}
        """When another Envoy last asked for this stream."""

    @property
    def is_waiting(self) -> bool:
        """Whether there are newer inputs than the applied ones."""
        return bool(self._pending)

    def is_stalled(self, now: float) -> bool:
        """Whether the proxy should have applied newer inputs by now."""
        return self.is_waiting and now - self._pending[0].since >= STALLED_AFTER_S

    def record_rival(self, now: float, *, is_configured: bool) -> None:
        """Record that another Envoy has asked for this stream.

        If that one has a configuration, it serves with it. Otherwise it may be the new process of a hot restart. The
        old process then keeps the stream, and ACKs listeners without applying them.
        """
        self._rivals[Reason.SECOND_ENVOY if is_configured else Reason.HOT_RESTART] = now

    def rivals(self, now: float) -> set[Reason]:
        """Return what follows from the other Envoys that are still asking."""
        return {reason for reason, seen_at in self._rivals.items() if now - seen_at < RIVAL_GONE_AFTER_S}

    def record_sent(self, version: int, inputs: Inputs, now: float) -> bool:
        """Record that the updates up to a version reflect these inputs. Return whether they are new."""
        if inputs == (self._pending[-1].inputs if self._pending else self.inputs):
            return False
        if len(self._pending) == PENDING_MAX:
            self._pending.pop()
        self._pending.append(_Pending(version, inputs, now))
        self.record_applied(self._version)
        return True

    def record_applied(self, version: int) -> bool:
        """Record that the proxy has applied a version. Return whether ``inputs`` has changed."""
        before = self.inputs
        self._version = max(self._version, version)
        while self._pending and self._pending[0].version <= self._version:
            self.inputs = self._pending.popleft().inputs
        return self.inputs is not before
