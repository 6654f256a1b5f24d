"""The trial calls that a sidecar makes when its agent is asked why calls fail."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from proxy.clusters.probe import try_calls
from proxy.config.configuration import Configuration
from proxy.net.tasks import Tasks
from raftstate.model.sidecar import Trial, TrialOutcome, Tried


class TrialCalls:
    """The trial calls of one sidecar, with the certificate and the trust bundle that its calls use."""

    def __init__(self, config: Configuration) -> None:
        self._config = config
        self._outcomes: list[TrialOutcome] = []
        self._tasks = Tasks("trial calls")
        self.on_outcome: Callable[[], None] = lambda: None
        """Called when an outcome waits for the agent."""

    def make(self, trials: Sequence[Trial]) -> None:
        """Make trial calls in the background."""
        for trial in trials:
            self._tasks.spawn(self._make(trial))

    async def _make(self, trial: Trial) -> None:
        config = self._config
        if config.leaf is None:
            tried = (Tried("certificate", "the caller's sidecar has no certificate yet"),) * len(trial.callees)
        else:
            tried = await try_calls(config.leaf, config.roots, trial.callees)
        self._outcomes.append(TrialOutcome(trial.id, tried))
        self.on_outcome()

    def outcomes(self) -> tuple[TrialOutcome, ...]:
        """Return the outcomes that wait, once."""
        found = tuple(self._outcomes)
        self._outcomes.clear()
        return found

    async def close(self) -> None:
        """End the calls that are under way."""
        await self._tasks.close()
