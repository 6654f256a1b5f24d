"""Reports the sidecars and gateways that have run out of file descriptors, or of another resource of their host."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from node.diagnosis.evidence import Evidence, ProxyState
from node.diagnosis.instance_status import Reason
from node.diagnosis.objects import SERVICE, object_id
from node.diagnosis.problems import DEGRADED, STOPPED, Problem

_SYMPTOMS = ("port", "unclear", "failures", "errors", "unknown")
"""The causes that are reported for calls from or to a proxy that cannot open connections."""


def _exhausted(proxies: Iterable[ProxyState]) -> list[ProxyState]:
    return [proxy for proxy in proxies if proxy.observations is not None and proxy.observations.resource_error]


def exhaustion(proxies: Iterable[ProxyState]) -> Reason | None:
    """Return the diagnosis for the first of these proxies that has run out of a resource, if any."""
    if not (exhausted := _exhausted(proxies)):
        return None
    proxy, *others = exhausted
    assert proxy.observations is not None
    subject = f"the {'gateway' if proxy.kind else 'sidecar of'} {proxy.display_name}"
    more = f" (and {len(others)} more with a problem)" if others else ""
    if limit := proxy.observations.open_files_max:
        return Reason(
            "sidecar",
            f"{subject} is out of file descriptors, so new connections hang or fail: its limit is {limit}{more}",
            f"on {proxy.node}: find the clients that hold its connections, or raise its open file limit (LimitNOFILE "
            "in its systemd unit, or ulimit -Hn) and restart it",
        )
    text = f"{subject} cannot accept or open connections: {proxy.observations.resource_error}{more}"
    return Reason(
        "sidecar", text, f"on {proxy.node}: check the free memory, fs.file-max and fs.epoll.max_user_watches"
    )


def exhausted_proxies(evidence: Evidence) -> Iterator[Problem]:
    """Yield a problem for each service or gateway with a proxy that has run out of a resource."""
    for service in sorted({proxy.service for proxy in _exhausted(evidence.proxies)}):
        proxies = evidence.proxies_of(service)
        exhausted = _exhausted(proxies)
        if (reason := exhaustion(exhausted)) is not None:
            level, first = STOPPED if len(exhausted) == len(proxies) else DEGRADED, exhausted[0]
            subject = object_id(first.kind or SERVICE, service)
            yield Problem(reason.cause, level, reason.text, reason.remedy, service, node=first.node, object=subject)


def with_exhausted(problems: Sequence[Problem], exhausted: Sequence[Problem]) -> list[Problem]:
    """Return both lists, without the failed calls and expired checks that an exhausted proxy explains."""
    services = {item.service for item in exhausted}
    hosts = {(item.service, item.node) for item in exhausted}

    def is_symptom(problem: Problem) -> bool:
        if problem.cause == "unhealthy":  # the proxy needs a connection to refresh its TTL check
            return (problem.service, problem.node) in hosts
        is_only_caller = bool(problem.callers) and services.issuperset(problem.callers)
        return problem.cause in _SYMPTOMS and (problem.service in services or is_only_caller)

    return [*exhausted, *(problem for problem in problems if not is_symptom(problem))]
