"""Reports the gateway ports that a change closed while they had steady traffic."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from node.diagnosis.evidence import Evidence
from node.diagnosis.failures import IF_INTENDED
from node.diagnosis.objects import LISTENER, DeclaredObject, object_id
from node.diagnosis.problems import STOPPED, Problem
from raftstate.model.observations import ClosedPort, merged_closed_ports


def closed_ports(evidence: Evidence, declared: Mapping[str, DeclaredObject]) -> Iterator[Problem]:
    """Yield a problem for each closed port, until a client connects to the new port on any instance."""
    by_gateway: dict[str, list[ClosedPort]] = {}
    for proxy in evidence.proxies:
        if proxy.observations is not None and proxy.observations.closed_ports:
            by_gateway.setdefault(proxy.service, []).extend(proxy.observations.closed_ports)
    for gateway, reported in sorted(by_gateway.items()):
        ports = {item.details["Port"] for item in declared.values() if (item.kind, item.owner) == (LISTENER, gateway)}
        if not ports:  # the gateway's missing entry is the problem
            continue
        for closed in merged_closed_ports(reported):
            if closed.had_traffic and not closed.new_port_used and closed.port not in ports:
                yield _problem(gateway, closed)


def _problem(gateway: str, closed: ClosedPort) -> Problem:
    text = f"listener {closed.listener} of the gateway {gateway} "
    if closed.new_port:
        text += (
            f"moved from port {closed.port} to {closed.new_port} while it had steady traffic: connections to "
            f"{closed.port} are refused, and no client has used {closed.new_port}"
        )
        remedy = f"point its clients or load balancer at port {closed.new_port}, or restore port {closed.port}"
    else:
        text += f"was removed while it had steady traffic: connections to port {closed.port} are refused"
        remedy = f"restore the listener on port {closed.port}"
    subject = object_id(LISTENER, gateway, closed.listener)
    return Problem("port", STOPPED, text, f"{remedy}; {IF_INTENDED}", gateway, object=subject)
