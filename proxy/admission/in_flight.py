"""Finds the calls to a service that have not ended, when a report is due. So it adds no cost per call."""

from collections.abc import Iterable, Iterator

from proxy.admission.calls import InboundCalls
from proxy.authz import Request
from raftstate.model.proxy.traffic import CallerCounts


def report_calls(inbound: InboundCalls, other_ports: Iterable[InboundCalls] = ()) -> tuple[CallerCounts, ...]:
    """Return the counts of a service's calls by caller, with the requests that are in flight."""
    ports = list(other_ports)
    callers = inbound.service.traffic.callers
    callers.set_in_flight(call for port in (inbound, *ports) for call in _in_flight(port))
    return inbound.service.report(port.service for port in ports)


def _in_flight(inbound: InboundCalls) -> Iterator[tuple[str, Request | None]]:
    """Yield the caller of each allowed request, and of each connection that is relayed without being parsed."""
    for call in inbound.live.all:
        if not call.http and call.app is not None:
            yield call.identity.name, None
    http = inbound.service.existing_http
    for connection in http.manager.connections if http is not None else ():
        for exchange in connection.exchanges():
            if exchange.verified_request is not None:
                yield connection.client.identity.name, exchange.verified_request
