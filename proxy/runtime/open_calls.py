"""Counts the inbound calls that one process has open. This visits every connection, so it runs only on request."""

from collections import Counter

from proxy.admission.calls import InboundCalls
from proxy.listeners.http_connection import HttpAppConnection
from proxy.listeners.ingress_upstream import IngressUpstream
from proxy.roles.context import ProxyContext
from proxy.runtime.roles import Roles
from raftstate.model.proxy.draining import UNKNOWN_CALLER, OpenCalls, merged_open_calls


def count_open_calls(context: ProxyContext, roles: Roles) -> OpenCalls:
    """Return the calls from the mesh, from plaintext callers and from a gateway's clients."""
    listeners = (item for item in context.upstreams.by_name.values() if isinstance(item, IngressUpstream))
    unparsed = len(roles.sidecar.plaintext.connections) + roles.mesh_gateway.live_calls
    accepted = sum(
        stats.total for (direction, _, _), stats in context.metrics.pairs.items() if direction == "inbound"
    )
    others = OpenCalls({UNKNOWN_CALLER: unparsed}, activity=accepted)
    return merged_open_calls([*map(_from_mesh, roles.inbound_handlers()), *map(_from_clients, listeners), others])


def _from_mesh(handler: InboundCalls) -> OpenCalls:
    connections = Counter(call.identity.name for call in handler.live.all if not call.http)
    requests = Counter[str]()
    if (http := handler.service.existing_http) is not None:
        for connection in http.manager.connections:
            requests[connection.client.identity.name] += len(connection.exchanges())
    finished = sum(counters.latency_count for counters in handler.service.traffic.requests.values())
    return OpenCalls(connections, requests, finished)


def _from_clients(listener: IngressUpstream) -> OpenCalls:
    http = [item for item in listener.connections if isinstance(item, HttpAppConnection)]
    connections = len(listener.connections) - len(http)
    requests = sum(len(item.codec.exchanges()) for item in http if item.codec is not None)
    return OpenCalls({UNKNOWN_CALLER: connections}, {UNKNOWN_CALLER: requests}, listener.traffic_total())
