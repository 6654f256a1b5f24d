"""Runs the engine without holding the event loop."""

from __future__ import annotations

from node.backend.fairness.scheduler import pause
from node.observability.diagnosis.engine import Diagnosis
from node.observability.diagnosis.evidence import Evidence


async def diagnose(evidence: Evidence) -> Diagnosis:
    """Run the rules, taking turns with other requests."""
    diagnosis = Diagnosis(evidence)
    for _ in diagnosis.steps():
        await pause()
    return diagnosis
