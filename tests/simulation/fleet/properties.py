"""What must hold in every case, as limits for what a run measures."""

from __future__ import annotations

from typing import NamedTuple


class Limit(NamedTuple):
    value: float
    text: str


HARM = Limit(0.02, "no harm: {:.1%} more of the calls fail or go wrong than with round robin")
RECOVERY_ERRORS = Limit(0.02, "recovery: {:.1%} more of the calls fail than without the disturbance")
RECOVERY_SHARES = Limit(0.04, "recovery: an instance gets {:.1%} less of the calls than without the disturbance")
RECOVERY_SESSIONS = Limit(0.5, "recovery: there are {:.1f} more sessions than before the disturbance")
WRONG_VERDICT = Limit(0.15, "no harm: {:.0%} of the rollouts end wrongly")

Measures = dict[tuple[Limit, str], float]
"""By limit, and by where or when it was measured."""
