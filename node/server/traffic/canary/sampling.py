"""Turns the agents' cumulative counts into samples. Pure."""

from node.observability.traffic.breakdown import NodeCounts, SubsetReports
from node.server.traffic.canary.entries import CANARY, FALLBACK, STABLE, SUBSETS
from raftstate.model.rows.canary import Sample
from raftstate.model.values.outcomes import Outcomes

LATE_S = 10.0
"""The age at which a caller's report is missing."""
GONE_S = 300.0
"""After this long, its host counts as gone, and the remaining callers decide."""
SETTLING_SAMPLES = 3
"""By then, agents report at their fast rate, and have reported the last calls to the previous canary."""


class Sampler:
    """Follows the counts of one rollout. A node's first report is only a baseline."""

    def __init__(self) -> None:
        self._last: dict[str, NodeCounts] = {}
        self._taken = 0

    def take(self, reports: SubsetReports) -> Sample:
        """Return the attempts that are new in these reports."""
        self._taken += 1
        sample = Sample()
        for node, counts in reports.nodes.items():
            last = self._last.get(node)
            if last is not None and last.since == counts.since:
                if counts.age_s > last.age_s and _calls(counts) < _calls(last):
                    continue  # an older report, from a server that the agent has left
                # A failing stable version is ejected, and its calls then go to the fallback.
                stable = _added(counts, last, STABLE).plus(_added(counts, last, FALLBACK))
                sample = sample.plus(Sample(stable, _added(counts, last, CANARY)))
            if last is not None or counts.age_s < LATE_S:
                self._last[node] = counts
        return sample

    def is_complete(self, reports: SubsetReports) -> bool:
        """Whether the samples cover every agent whose proxies have called the service."""
        callers = (counts for counts in reports.nodes.values() if not counts.subsets.keys().isdisjoint(SUBSETS))
        return self._taken >= SETTLING_SAMPLES and not any(LATE_S <= counts.age_s < GONE_S for counts in callers)


def _calls(counts: NodeCounts) -> int:
    return sum(outcomes.calls for outcomes in counts.subsets.values())


def _added(counts: NodeCounts, last: NodeCounts, subset: str) -> Outcomes:
    added = counts.subsets.get(subset, Outcomes()).since(last.subsets.get(subset, Outcomes()))
    is_possible = all(0 <= part <= added.calls for part in (added.errors, added.client_errors))
    return added if is_possible else Outcomes()
