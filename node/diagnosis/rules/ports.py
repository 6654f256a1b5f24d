"""The rules for the port numbers and names that are used, and that their services do not declare."""

from __future__ import annotations

from collections.abc import Iterator

from node.diagnosis.catalog import calls as codes
from node.diagnosis.evidence import Evidence
from node.diagnosis.findings import Finding
from node.diagnosis.rules import complete_rule, rule, suggestion
from raftstate.chain.port_uses import undeclared


@rule
def undeclared_ports(evidence: Evidence) -> Iterator[Finding]:
    """The numbers that a service with named ports refuses, and the several that reach a service's only port."""
    dialed: dict[tuple[str, bool], dict[int, set[str]]] = {}
    for source, proxies in evidence.traffic.by_service.items():
        for item in (item for proxy in proxies for item in proxy.observed.dialed_ports):
            dialed.setdefault((item.service, item.refused), {}).setdefault(item.port, set()).add(source)
    for (service, refused), callers in sorted(dialed.items()):
        if refused or len(callers) > 1:
            sources, numbers = sorted(set[str]().union(*callers.values())), sorted(callers)
            yield (codes.PORT_UNDECLARED if refused else codes.PORTS_MERGED)(
                service=service, related=sources, dialers=", ".join(sources), numbers=", ".join(map(str, numbers))
            )


@complete_rule
def unknown_port_names(evidence: Evidence) -> Iterator[Finding]:
    """The port names in intentions, entries and upstreams that no instance of their service declares."""
    for use in undeclared(evidence.port_uses, evidence.port_names, evidence.entries):
        hint = suggestion(use.port, evidence.port_names[use.service])
        yield codes.PORT_NAME_UNKNOWN(service=use.service, problem=use.problem, suggestion=hint)
