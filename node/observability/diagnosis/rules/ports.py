"""The rules for ports: those that are used but not declared or no longer open, and defaults that differ."""

from collections.abc import Iterator, Sequence

from node.observability.diagnosis.cases import Case
from node.observability.diagnosis.catalog import calls as codes
from node.observability.diagnosis.catalog.configuration import UPSTREAM_MOVED, UPSTREAM_REMOVED
from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.findings import Code, Finding
from node.observability.diagnosis.rules import complete_rule, rule, suggestion
from raftstate.entries.port_uses import undeclared
from raftstate.model.proxy.observations import DialedPort
from raftstate.model.values.address import host_port
from raftstate.model.values.pod_identity import is_pod_identity
from raftstate.model.values.wording import join_names


@rule
def undeclared_ports(evidence: Evidence) -> Iterator[Finding]:
    """The numbers that a service with named ports refuses, and the several that reach a service's only port."""
    dialed: dict[tuple[str, bool], list[tuple[str, DialedPort]]] = {}
    for source, item in evidence.dialed_ports:
        if item.refused or not item.address:
            dialed.setdefault((item.service, item.refused), []).append((source, item))
    for (service, refused), rows in sorted(dialed.items()):
        if refused or len({item.port for _, item in rows}) > 1:
            yield _finding(codes.PORT_UNDECLARED if refused else codes.PORTS_MERGED, service, rows)


@complete_rule
def unknown_port_names(evidence: Evidence) -> Iterator[Finding]:
    """The port names in intentions, entries and upstreams that no instance of their service declares."""
    for use in undeclared(evidence.port_uses, evidence.port_names, evidence.entries):
        hint = suggestion(use.port, evidence.port_names[use.service])
        yield codes.PORT_NAME_UNKNOWN(service=use.service, problem=use.problem, suggestion=hint)


@complete_rule
def ports_outside_the_mesh(evidence: Evidence) -> Iterator[Finding]:
    """The undeclared numbers at a directly dialed instance's address that accept connections without mTLS."""
    dialed: dict[str, list[tuple[str, DialedPort]]] = {}
    for source, item in evidence.dialed_ports:
        if item.address and not item.refused:
            dialed.setdefault(item.service, []).append((source, item))
    return (_finding(codes.PORT_OUTSIDE_MESH, service, rows) for service, rows in sorted(dialed.items()))


def _finding(code: Code, service: str, rows: Sequence[tuple[str, DialedPort]]) -> Finding:
    sources = sorted({source for source, _ in rows})
    targets = sorted({host_port(item.host, item.port) for _, item in rows if item.address})
    return code(
        case=Case.ADDRESS if targets else Case.USUAL,
        service=service,
        related=sources,
        dialers=", ".join(sources),
        numbers=", ".join(map(str, sorted({item.port for _, item in rows}))),
        targets=targets,
    )


@rule
def different_default_ports(evidence: Evidence) -> Iterator[Finding]:
    """The services whose instances disagree about the default port."""
    for service, proxies in sorted(evidence.traffic.by_service.items()):
        instances: dict[str, list[str]] = {}
        for proxy in proxies:
            if proxy.needs.default_port:
                instances.setdefault(proxy.needs.default_port, []).append(proxy.instance)
        if len(instances) > 1 and not is_pod_identity(service):  # unrelated pods share an account
            defaults = (f"{name} on {join_names(sorted(ids))}" for name, ids in sorted(instances.items()))
            yield codes.DEFAULT_PORTS_DIFFER(service=service, defaults="; ".join(defaults))


@rule
def closed_upstream_ports(evidence: Evidence) -> Iterator[Finding]:
    """The local ports that a change closed while an application was using them. Its sidecar cannot see the calls."""
    for proxy in evidence.traffic.proxies:
        for closed in proxy.observed.closed_ports:
            if closed.had_traffic and not closed.new_port_used and not proxy.kind:
                code = UPSTREAM_MOVED if closed.new_port else UPSTREAM_REMOVED
                yield code(
                    source=proxy.service,
                    node=proxy.node,
                    instance=proxy.display_name,
                    upstream=closed.listener,
                    port=closed.port,
                    new_port=closed.new_port,
                )
