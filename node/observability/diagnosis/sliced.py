"""Runs the engine without holding the event loop."""

from node.backend.fairness.scheduler import pause
from node.observability.diagnosis.engine import Diagnosis
from node.observability.diagnosis.evidence import Evidence


async def diagnose(evidence: Evidence, *, with_problems: bool = True) -> Diagnosis:
    """Run the rules, taking turns with other requests. ``with_problems``: whether the caller will list them."""
    diagnosis = Diagnosis(evidence)
    for _ in diagnosis.steps(with_problems=with_problems):
        await pause()
    return diagnosis
