"""Runs a seed on this release and on the last one, and describes each change that is not intended."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from itertools import compress

from cli.compiled import ROOT
from tests.support.proxy_comparison import faults
from tests.support.proxy_comparison.compare import (
    CONCURRENT_REQUESTS,
    REPETITIONS_MAX,
    Comparison,
    described,
    first_difference,
)
from tests.support.proxy_comparison.intended import Change, change_after, change_of, may_eject
from tests.support.proxy_comparison.mesh import PairedMesh, Pairing, pairings_of
from tests.support.proxy_comparison.model import Model
from tests.support.proxy_comparison.scenario import Scenario
from tests.support.proxy_comparison.wire import Outcome, Request

ROUNDS_MIN = 8
"""With fewer, the random choices of a splitter would often count as an intended change."""


class ReleaseComparison(Comparison):
    """This release must also follow the manual, so a listed change cannot hide a wrong result."""

    def __init__(self, mesh: PairedMesh, previous: PairedMesh) -> None:
        super().__init__(mesh)
        self._previous = previous
        changelog = " ".join((ROOT / "CHANGELOG.md").read_text().split("\n## ")[1].split())
        missing = [change for change in Change if change.value not in changelog]
        assert not missing, f"the newest section of the changelog lacks {missing}"

    def differences_after(self, story: faults.Story) -> list[str]:
        found = super().differences_after(story)
        return found + (self._changes_after(story) and self._changes_after(story))

    def _changes_after(self, story: faults.Story) -> list[str]:
        return [
            f"{story}: {pairing} of the last release: {text}"
            for pairing, text in faults.problems(self._previous, story).items()
            if not self._is_intended(change_after(story, pairing))
        ]

    def differences_in(self, scenario: Scenario) -> list[str]:
        self._previous.configure(scenario.entries, scenario.health, scenario.protocol)
        found = super().differences_in(scenario)
        model = Model(scenario, default_allow=self._mesh.default_allow)
        calls = [(request, pairing) for request in scenario.requests for pairing in pairings_of(request)]
        # An ejection would change the outcomes of later requests.
        last = [call for call in calls if may_eject(model, *call)]
        first = [call for call in calls if call not in last]
        with ThreadPoolExecutor(CONCURRENT_REQUESTS) as pool:
            suspects = list(compress(first, pool.map(lambda call: self._change(model, *call), first)))
        for request, pairing in suspects + last:
            if text := self._change(model, request, pairing):
                found.append(described(request, f"{pairing}: {text}"))
        return found

    def _change(self, model: Model, request: Request, pairing: Pairing) -> str:
        """Repeat a request until both releases have shown the same outcomes. Describe an unintended change."""
        before = set[Outcome]()
        now = set[Outcome]()
        rounds = REPETITIONS_MAX if len(model.fates(request)) > 1 else 1
        for done in range(1, rounds + 1):
            before.add(self._previous.call(pairing, request))
            now.add(self._mesh.call(pairing, request))
            if before == now:
                self.counts["unchanged calls"] += 1
                return ""
            if done >= min(rounds, ROUNDS_MIN) and self._is_intended(change_of(model, request, pairing, before, now)):
                return ""
        return first_difference({"the last release": before, "this one": now})

    def _is_intended(self, change: Change | None) -> bool:
        if change is not None:
            self.counts[f"intended: {change.name}"] += 1
        return change is not None
