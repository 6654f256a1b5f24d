"""Runs histories in child processes, and shortens and reports those that fail."""

import os
import pickle
import shutil
import sys
import traceback
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from signal import ITIMER_PROF, setitimer

from tests.simulation.cluster.history import Outcome, play
from tests.simulation.cluster.plan import Plan

COMMAND = "python -m tests.simulation.cluster"
CPU_S_MAX = 600


class SimulationFailed(Exception):
    """The simulation itself has crashed, or used too much CPU time."""


def run(plan: Plan, scratch: str, play: Callable[[Plan, str], Outcome] = play) -> Outcome:
    """Play a plan in a copy of this process, with its files in a new directory within ``scratch``."""
    directory = Path(scratch, "hosts")
    result = directory / "outcome"
    directory.mkdir()
    if not (child := os.fork()):
        setitimer(ITIMER_PROF, CPU_S_MAX)
        try:
            outcome = play(plan, str(directory))
            result.write_bytes(pickle.dumps(outcome))
        except Exception:  # noqa: BLE001 - the child must not return into its parent's code
            traceback.print_exc(file=sys.__stderr__)
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    pickled = result.read_bytes() if result.exists() else b""
    shutil.rmtree(directory)
    if not pickled:
        raise SimulationFailed(f"seed {plan.seed}: the simulation itself FAILED: {replay_command(plan)}")
    return pickle.loads(pickled)


def shrink(failure: Outcome, attempt: Callable[[Plan], Outcome]) -> Outcome:
    """Leave out ever smaller runs of steps, as long as the same invariant is violated."""
    size = len(failure.plan.steps)
    while size > 1:
        size //= 2
        for start in reversed(range(0, len(failure.plan.steps), size)):
            steps = failure.plan.steps
            outcome = attempt(replace(failure.plan, steps=steps[:start] + steps[start + size :]))
            if outcome.violation and outcome.violation.invariant is failure.violation.invariant:
                failure = outcome
    return failure


def replay_command(plan: Plan) -> str:
    return f"{COMMAND} replay {plan.seed} --steps {' '.join(map(str, plan.steps))}"


def summary(outcome: Outcome) -> str:
    result = f"VIOLATES {outcome.violation.invariant.value}" if outcome.violation else "ok"
    counts = f"{outcome.simulated_s:.0f} s, {outcome.writes} writes, {outcome.locks} locks, {outcome.calls} calls"
    return f"seed {outcome.plan.seed}: {result} ({counts}, history {outcome.fingerprint})"


def report(failure: Outcome) -> str:
    return "\n".join((*failure.story, failure.violation.details, f"To replay it: {replay_command(failure.plan)}"))
