"""Diagnoses the rules that redirect traffic to transparent sidecars, from the sidecars' own probes. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Sequence

from node.diagnosis.evidence import ProxyState
from node.diagnosis.instance_status import Reason
from node.diagnosis.problems import STOPPED, Problem
from raftstate.model.redirection import LOOP, MISSING, UNVERIFIED
from raftstate.model.wording import join_names

CAUSE = "sidecar"


def _reason(proxy: ProxyState) -> Reason | None:
    if proxy.redirection == LOOP:
        return Reason(
            CAUSE,
            f"the redirection rules of {proxy.display_name} send the sidecar's own connections back to it, because "
            "they do not exempt its user",
            "run the sidecar as another user than the app, and outside -app-cgroup; name that user in -proxy-uid, or "
            "with Nomad in the uid of the transparent_proxy block, and replace the allocation",
        )
    if proxy.redirection == MISSING:
        return Reason(
            CAUSE,
            f"the redirection rules of {proxy.display_name} are missing or use other ports, so its traffic does not "
            "pass through its transparent sidecar",
            f"on {proxy.node}: sudo lictor connect redirect-traffic -proxy-id {shlex.quote(proxy.instance)} -app-uid "
            "USER; with Nomad, replace the allocation",
        )
    return None


def redirection_problems(proxies: Iterable[ProxyState]) -> Iterator[Problem]:
    """Yield a problem for each sidecar whose rules are wrong."""
    for proxy in proxies:
        if (reason := _reason(proxy)) is not None:
            yield Problem(CAUSE, STOPPED, reason.text, reason.remedy, source=proxy.service, node=proxy.node)


def unverified_redirection(proxies: Iterable[ProxyState]) -> str:
    """Return which sidecars have not been able to check their rules; empty if all have."""
    names = [proxy.display_name for proxy in proxies if proxy.redirection == UNVERIFIED]
    return f"the redirection rules of {join_names(names)} have not been checked" if names else ""


def blocked_by_rules(callers: Sequence[ProxyState], destination: str) -> Reason | None:
    """Return the first problem that blocks a caller's calls. A declared upstream works without any rules."""
    for proxy in callers:
        upstreams = proxy.dependencies.upstreams if proxy.dependencies is not None else ()
        is_declared = any(item.service == destination and not item.on_demand for item in upstreams)
        if (reason := _reason(proxy)) is not None and (proxy.redirection == LOOP or not is_declared):
            return reason
    return None
