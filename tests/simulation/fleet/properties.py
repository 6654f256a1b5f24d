"""What a run measures, and the limits for it."""

import math
from typing import NamedTuple

MESH = "Lictor"
ROUND_ROBIN = "round robin"
LEAST_REQUEST = "least request"
POLICIES = (MESH, ROUND_ROBIN, LEAST_REQUEST)


class Limit(NamedTuple):
    value: float
    text: str


HARM = Limit(0.02, "no harm: {:.1%} more of the calls fail or go wrong than with round robin")
RECOVERY_ERRORS = Limit(0.02, "recovery: {:.1%} more of the calls fail than without the disturbance")
RECOVERY_SHARES = Limit(0.04, "recovery: an instance gets {:.1%} less of the calls than without the disturbance")
RECOVERY_SESSIONS = Limit(0.5, "recovery: there are {:.1f} more sessions than before the disturbance")
WRONG_VERDICT = Limit(0.15, "no harm: {:.0%} of the rollouts end wrongly")
MISSED_FAILED = Limit(0.02, "benefit: {:.1%} more of the calls fail than with least request")
MISSED_SLOW = Limit(0.05, "benefit: {:.1%} more of the calls are slow or fail than with the better other policy")
MISSED_MEDIAN = Limit(0.1, "benefit: the median latency is {:.0%} higher than with the better other policy")
BENEFITS = (MISSED_FAILED, MISSED_SLOW, MISSED_MEDIAN)

# These have no limit, and are measured for each policy.
FAILED = Limit(math.inf, "{:.1%} of the calls fail")
SLOW = Limit(math.inf, "{:.1%} of the calls are slow")
MEDIAN = Limit(math.inf, "the median latency is {:.3f} s")

Measures = dict[tuple[Limit, str], float]
"""By limit, and by where or when it was measured."""
