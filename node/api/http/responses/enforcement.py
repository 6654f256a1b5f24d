"""The response of ``/v1/connect/enforcement``, and how the datacenters' results become one. Pure."""

from collections.abc import Callable, Iterable
from enum import StrEnum

from node.backend.protocol.enforcement_rpcs import Enforcement, ProxyProblem, Reason, State
from node.observability.enforcement_wording import explanation_of
from raftstate.model.wire import Wire

NAMED_MAX = 1000
"""The proxies that one problem names."""


class EnforcementVerdict(StrEnum):
    """The result in one word."""

    ENFORCED = "enforced"
    """Every affected proxy has confirmed, and at least one runs."""
    NO_PROXIES = "no-proxies"
    NOT_ENFORCED = "not-enforced"
    """Denied calls may still pass, and somebody must act."""
    UNCONFIRMED = "unconfirmed"
    """None is known to be behind, but some are down, cannot confirm, or allow denied calls on purpose."""


class NamedProxy(Wire, frozen=True):
    """A proxy, or a native application."""

    node: str
    id: str
    service: str


class EnforcementProblem(Wire, frozen=True):
    """The proxies of one datacenter that have not confirmed for one reason."""

    state: State
    reason: str
    message: str
    """The reason, for people."""
    datacenter: str = ""
    """Empty for the datacenter that was asked."""
    count: int = 0
    """Includes the proxies that the token may not read. It is 0 if the problem is about a whole cluster."""
    proxies: tuple[NamedProxy, ...] = ()


class EnforcementReport(Wire, frozen=True):
    """``GET /v1/connect/enforcement``."""

    verdict: EnforcementVerdict
    enforced: int
    """The running proxies that have confirmed."""
    problems: tuple[EnforcementProblem, ...]
    index: int
    """Pass it as ``?at=`` to continue the wait without also waiting for later changes."""


def problems_of(
    result: Enforcement, datacenter: str, may_name: Callable[[ProxyProblem], bool]
) -> list[EnforcementProblem]:
    """Group a datacenter's proxies by their reason."""
    by_reason: dict[tuple[Reason, str], list[ProxyProblem]] = {}
    for proxy in result.proxies:
        by_reason.setdefault((proxy.reason, explanation_of(proxy)), []).append(proxy)
    problems = []
    for (reason, text), proxies in by_reason.items():
        named = tuple(NamedProxy(item.node, item.id, item.service) for item in proxies if may_name(item))
        problems.append(EnforcementProblem(reason.state, reason, text, datacenter, len(proxies), named[:NAMED_MAX]))
    return problems


def report_of(
    enforced: int, problems: Iterable[EnforcementProblem], index: int, *, is_strict: bool
) -> EnforcementReport:
    """Decide the verdict. If ``is_strict``, a host that is down counts as behind."""
    ordered = tuple(sorted(problems, key=lambda problem: list(State).index(problem.state)))
    failing = (State.BEHIND, State.UNMATCHED, *([State.DOWN] if is_strict else ()))
    if any(problem.state in failing for problem in ordered):
        verdict = EnforcementVerdict.NOT_ENFORCED
    elif ordered:
        verdict = EnforcementVerdict.UNCONFIRMED
    else:
        verdict = EnforcementVerdict.ENFORCED if enforced else EnforcementVerdict.NO_PROXIES
    return EnforcementReport(verdict, enforced, ordered, index)
