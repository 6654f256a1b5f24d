"""How a history ends when an invariant is violated."""

from collections.abc import Callable
from enum import Enum
from typing import NamedTuple

from tests.simulation.cluster.hosts import Failed
from tests.simulation.system.kernel import KERNEL, sleep

PATIENCE_S = 60.0
PAUSE_S = 0.5


class Invariant(Enum):
    ONE_CLUSTER = "safety: there is one cluster"
    DURABILITY = "safety: no acknowledged write is lost, or missing from a later read"
    ONCE = "safety: a write is applied once"
    ONE_HOLDER = "safety: a lock has one holder"
    QUORUM = "safety: no removal loses the quorum"
    DRAIN = "safety: only a denial or the drain time cuts a call"
    DESTINATION = "safety: no call reaches a wrong, dead or denied service"
    CALLS = "safety: no call fails between a healthy caller and healthy instances"
    SESSION = "safety: a renewed session lasts for its TTL"
    LOCK_DELAY = "safety: a lock delay has its full length"
    REVOCATION = "safety: a deleted token is denied"
    FALSE_ALARM = "safety: a live node does not fail on a slow cluster"
    POLICY = "safety: a proxy's policy goes back only through the operator's latest recovery"
    NO_GUESS = "safety: nothing irreversible happens on a guess"
    NO_CRASH = "safety: no exception goes unhandled"
    AVAILABILITY = "liveness: hosts that reach a healthy majority work"
    PROGRESS = "liveness: a slow cluster serves requests by its deadline"
    DETECTION = "liveness: a dead node fails by its deadline"
    HOLDER = "liveness: a lock's holder learns of its loss"
    PROCEDURE = "liveness: a documented procedure finishes"
    CONVERGENCE = "liveness: nodes converge after the faults end"
    PROXIES = "liveness: proxies follow the health checks and the intention"
    RELEASE = "liveness: an abandoned lock is released"
    TTL = "liveness: a TTL check without updates turns critical"
    RENEWAL = "liveness: sidecars have valid certificates"
    WATCH = "liveness: a watch sees the last change"
    FOLLOWING = "liveness: agents and proxies follow a recovered cluster"
    SYNC = "liveness: the catalog follows the agents"
    CANARY = "liveness: a bad canary is withdrawn"
    ALARM = "diagnosis: status reports a broken cluster"
    REPORTED = "diagnosis: an automatic action, or its refusal, is reported"
    ALL_CLEAR = "diagnosis: status reports a recovered cluster as well"
    BOUNDED = "resources: tables, tasks and timers return to their size"


class Violation(NamedTuple):
    invariant: Invariant
    details: str


VIOLATIONS: list[Violation] = []


def violate(invariant: Invariant, details: str) -> None:
    """End the history. This does not return."""
    VIOLATIONS.append(Violation(invariant, details))
    KERNEL.halt()


def retry[T](attempt: Callable[[], T], patience_s: float = PATIENCE_S, pause_s: float = PAUSE_S) -> T:
    """Return an attempt's result. Raises Failed if even an attempt that starts after ``patience_s`` does."""
    started_at = KERNEL.now
    while True:
        waited_s = KERNEL.now - started_at
        try:
            return attempt()
        except Failed:
            if waited_s >= patience_s:
                raise
        sleep(pause_s + waited_s / 5)


def eventually[T](
    invariant: Invariant, attempt: Callable[[], T], patience_s: float = PATIENCE_S, pause_s: float = PAUSE_S
) -> T:
    try:
        return retry(attempt, patience_s, pause_s)
    except Failed as error:
        violate(invariant, str(error))


def require(condition: object, problem: str) -> None:
    if not condition:
        raise Failed(problem)
