"""Reports the applications that their agents have found stopped or hung."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from node.diagnosis.evidence import Evidence
from node.diagnosis.instance_status import hung_app
from node.diagnosis.objects import SERVICE, object_id
from node.diagnosis.problems import DEGRADED, STOPPED, Problem


def hung_applications(evidence: Evidence) -> Iterator[Problem]:
    """Yield a problem for each service with a stopped or hung instance."""
    hung = {key: probe for key, probe in evidence.app_probes.items() if probe.cause}
    for service in sorted({proxy.service for proxy in evidence.proxies if (proxy.node, proxy.instance) in hung}):
        proxies = evidence.proxies_of(service)
        first, *others = (proxy for proxy in proxies if (proxy.node, proxy.instance) in hung)
        reason = hung_app(first.display_name, hung[first.node, first.instance].text)
        text = reason.text + (f" (and {len(others)} more with a problem)" if others else "")
        level = STOPPED if len(others) + 1 == len(proxies) else DEGRADED
        yield Problem(
            reason.cause, level, text, reason.remedy, service, node=first.node, object=object_id(SERVICE, service)
        )


def without_symptoms(known: Sequence[Problem], hung: Sequence[Problem]) -> list[Problem]:
    """Return both lists, without the failing calls that a hung application explains."""
    services = {problem.service for problem in hung}
    return [*hung, *(item for item in known if item.cause != "errors" or item.service not in services)]
