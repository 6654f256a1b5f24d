"""The check runner: repeats one probe with jitter and a timeout, never overlapping, and applies thresholds."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from node.agent.definitions import MIN_INTERVAL_S, CheckDefinition
from node.errors import reason_of
from raftstate.metrics import counter
from raftstate.model.catalog import CRITICAL, WARNING

OUTPUT_BYTES_MAX = 4096
"""Limit on the output of a script or an app."""
RESULT_BYTES_MAX = 2 * OUTPUT_BYTES_MAX
"""Limit on the whole result, including details such as the URL."""
DEFAULT_TIMEOUT_S, SCRIPT_TIMEOUT_S = 10.0, 30.0
JITTER = 0.1
FIRST_RUN_MAX_S = 1.0
"""The first run starts within this time after the registration, so that a new instance soon has a result."""

_RUNS = counter("lictor_check_runs_total", "Runs of health checks, by type and result.", "type", "status")


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of one run of a probe."""

    status: str
    output: str


Probe = Callable[[], Awaitable[CheckResult]]
Report = Callable[[str, str], None]
"""Called with a status and its output after each run that reaches a threshold."""


def bounded(text: str, limit: int = OUTPUT_BYTES_MAX) -> str:
    """Return at most the first ``limit`` bytes of a text."""
    data = text.encode(errors="replace")
    return text if len(data) <= limit else data[:limit].decode(errors="ignore")


def captured(text: str, limit: int) -> str:
    """Truncate a client's text to ``limit`` bytes, and append the total size in Consul's format."""
    limit = min(limit, OUTPUT_BYTES_MAX)
    kept = bounded(text, limit)
    total = len(text.encode(errors="replace"))
    return kept if kept == text else f"{kept} ... (captured {limit} of {total} bytes)"


class Thresholds:
    """Success and failure thresholds: how many results in a row change a check's status. Pure.

    As in Consul the first result counts at once, unless ``is_known``, and a warning counts as a success.
    """

    def __init__(self, definition: CheckDefinition, *, is_known: bool = False) -> None:
        """``is_known`` means that the check already has a status, set by another agent."""
        self._to_passing = definition.success_before_passing
        self._to_critical = definition.failures_before_critical
        self._to_warning = definition.failures_before_warning or definition.failures_before_critical
        self._successes, self._failures = (0, 0) if is_known else (self._to_passing, self._to_critical)

    def take(self, status: str) -> str | None:
        """Count one result. Return the check's new status, or None to leave it unchanged."""
        if status != CRITICAL:
            self._successes, self._failures = self._successes + 1, 0
            return status if self._successes >= self._to_passing else None
        self._successes, self._failures = 0, self._failures + 1
        if self._failures >= self._to_critical:
            return CRITICAL
        return WARNING if self._failures >= self._to_warning else None


async def run_probe(probe: Probe, definition: CheckDefinition) -> CheckResult:
    """Run a probe once, within the check's timeout. An exception is a critical result.

    A script probe enforces the timeout itself, so that it can keep the script's output.
    """
    timeout_s = definition.timeout or DEFAULT_TIMEOUT_S
    try:
        async with asyncio.timeout(None if definition.args else timeout_s):
            result = await probe()
    except TimeoutError:
        return CheckResult(CRITICAL, bounded(f"{definition.target()}: timed out after {timeout_s:g} s"))
    except Exception as error:  # noqa: BLE001 - a probe that fails in any way is a critical check, not a dead runner
        return CheckResult(CRITICAL, bounded(f"{definition.target()}: {reason_of(error)}"))
    return CheckResult(result.status, bounded(result.output, RESULT_BYTES_MAX))


async def run_check(definition: CheckDefinition, probe: Probe, report: Report, *, is_known: bool = False) -> None:
    """Repeat a probe until cancelled. The interval starts when a run ends, so runs never overlap.

    ``is_known``: see `Thresholds`.
    """
    interval_s = max(definition.interval, MIN_INTERVAL_S)
    await asyncio.sleep(random.uniform(0.0, min(FIRST_RUN_MAX_S, interval_s)))
    thresholds = Thresholds(definition, is_known=is_known)
    while True:
        result = await run_probe(probe, definition)
        _RUNS.labels(definition.type() or "ping", result.status).add()
        if (status := thresholds.take(result.status)) is not None:
            report(status, result.output)
        await asyncio.sleep(interval_s * random.uniform(1.0 - JITTER, 1.0 + JITTER))
