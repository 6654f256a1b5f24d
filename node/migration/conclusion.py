"""Decides how a handover ends once ``lictor migrate finish`` has begun to stop Consul. Pure."""

from enum import Enum, auto

from raftstate.model.rows.migration import Handover, Stage

REFUSING_S = 10.0
"""Without the command's confirmation, Consul counts as stopped once it has had no quorum for this long."""
EXIT_WAIT_S = 20.0
"""The time that Consul's servers get to exit after the operator's shell command."""


class Decision(Enum):
    """What the leader does next."""

    WAIT = auto()
    FINISH = auto()
    CANCEL = auto()


def decide(handover: Handover, *, stage_s: float, is_running: bool, refusing_s: float) -> Decision:
    """Return the next step of a loaded handover that has been in its stage for ``stage_s``.

    ``is_running``: whether any Consul server responds. ``refusing_s``: for how long a majority has rejected
    connections. While they are merely unreachable, finishing might add an owner, and cancelling might discard
    the only data.
    """
    if handover.stage is Stage.STOPPED:
        if not is_running:
            return Decision.FINISH
        return Decision.CANCEL if stage_s > EXIT_WAIT_S else Decision.WAIT
    if handover.stage is Stage.STOPPING:
        if is_running:
            return Decision.CANCEL if stage_s > handover.timeout_s + EXIT_WAIT_S else Decision.WAIT
        return Decision.FINISH if refusing_s >= REFUSING_S else Decision.WAIT
    return Decision.WAIT
