"""Runs a seed on this release and on the last one, and describes each change."""

from concurrent.futures import ThreadPoolExecutor
from itertools import compress

from tests.support.proxy_comparison import faults
from tests.support.proxy_comparison.compare import (
    CONCURRENT_REQUESTS,
    REPETITIONS_MAX,
    Comparison,
    described,
    first_difference,
)
from tests.support.proxy_comparison.excuses import answers
from tests.support.proxy_comparison.mesh import ENVOY, PairedMesh, Pairing, pairings_of
from tests.support.proxy_comparison.model import Model, Reading, role_of
from tests.support.proxy_comparison.scenario import Scenario
from tests.support.proxy_comparison.wire import Outcome, Request


class ReleaseComparison(Comparison):
    """This release must also follow the manual, so a fault that both releases have is found too."""

    def __init__(self, mesh: PairedMesh, previous: PairedMesh) -> None:
        super().__init__(mesh)
        self._previous = previous

    def differences_after(self, story: faults.Story) -> list[str]:
        found = super().differences_after(story)
        return found + (self._changes_after(story) and self._changes_after(story))

    def _changes_after(self, story: faults.Story) -> list[str]:
        problems = faults.problems(self._previous, story)
        return [f"{story}: {pairing} of the last release: {text}" for pairing, text in problems.items()]

    def differences_in(self, scenario: Scenario) -> list[str]:
        self._previous.configure(scenario.entries, scenario.health, scenario.protocol, scenario.way)
        found = super().differences_in(scenario)
        model = Model(scenario, default_allow=self._mesh.default_allow)
        calls = [(request, pairing) for request in scenario.requests for pairing in pairings_of(request)]
        with ThreadPoolExecutor(CONCURRENT_REQUESTS) as pool:
            suspects = list(compress(calls, pool.map(lambda call: self.change(model, *call), calls)))
        for request, pairing in suspects:
            if text := self.change(model, request, pairing):
                found.append(described(request, f"{pairing}: {text}"))
        return found

    def change(self, model: Model, request: Request, pairing: Pairing) -> str:
        """Repeat a request until both releases have shown the same outcomes. Describe a change."""
        if _is_newly_restricted(model, request, pairing):
            self.counts["calls that are newly restricted"] += 1
            return ""
        former = {Outcome(401): Outcome(403)} if _was_sent_for_a_token(model, request, pairing) else {}
        before = set[Outcome]()
        now = set[Outcome]()
        for _ in range(REPETITIONS_MAX if len(model.fates(request)) > 1 else 1):
            for mesh, outcomes in (self._previous, before), (self._mesh, now):
                outcome = mesh.call(pairing, request)
                outcomes.add(former.get(outcome, outcome))
            if before == now:
                self.counts["unchanged calls"] += 1
                return ""
        return first_difference({"the last release": before, "this one": now})


def _is_newly_restricted(model: Model, request: Request, pairing: Pairing) -> bool:
    """0.15.0 restricted a path only as it was written. The upgrade guide has that change."""
    return answers(model, request, pairing) != answers(model, request, pairing, Reading(restricts_aliases=False))


def _was_sent_for_a_token(model: Model, request: Request, pairing: Pairing) -> bool:
    """Whether 0.15.0's Envoy answered 401 to a request that no token can help."""
    if pairing.callee != ENVOY or role_of(request):
        return False
    fates = (answer.fate for answer in answers(model, request, pairing))
    return any(fate.status == 403 and model.uses_jwt(fate.instance[:3]) for fate in fates)
