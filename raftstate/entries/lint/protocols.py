"""Gateway routes whose kind conflicts with the protocol of their service."""

from collections.abc import Iterator

from raftstate.entries.compiler import DEFAULTS, GLOBAL
from raftstate.entries.gateway_routes import ROUTE_KINDS
from raftstate.entries.ingress import INGRESS, services_behind_ingress
from raftstate.entries.kinds import KINDS
from raftstate.entries.kinds.http_route import HTTP_ROUTE
from raftstate.entries.lint.view import ClusterView, EntryChanges
from raftstate.model.proxy.plan import HTTP_PROTOCOLS
from raftstate.model.proxy.protocol import declared_protocol


def protocol_conflicts(before: ClusterView, after: ClusterView, changes: EntryChanges) -> Iterator[str]:
    """Yield a warning for each conflict that a write creates.

    An ``http-route`` to an HTTP/1.1 service without a declared protocol works, and so does a ``tcp-route`` with HTTP
    clients. These are reported only if the write changes the protocol behind an existing route.
    """
    may_change_protocols = any(kind in (DEFAULTS, GLOBAL) for kind, _ in changes)
    for key in sorted(after.entries if may_change_protocols else changes):
        if key[0] not in ROUTE_KINDS or key not in after.entries:
            continue
        locations = {service: at for at, service in KINDS[key[0]].located_references(after.entries[key])}
        for service, at in locations.items():
            if not after.may_read(DEFAULTS, service):
                continue
            old, new = declared_protocol(before.entries, service), declared_protocol(after.entries, service)
            has_changed = key in before.entries and (old in HTTP_PROTOCOLS) != (new in HTTP_PROTOCOLS)
            if key[0] != HTTP_ROUTE.name:
                if has_changed and new in HTTP_PROTOCOLS:
                    text = f"now has protocol {new}, so connections that do not carry HTTP will fail"
                    yield f"{key[0]} {key[1]!r}: {at}: service {service!r} {text}"
            elif (has_changed and new not in HTTP_PROTOCOLS) or (new == "tcp" and (key in changes or old != new)):
                yield (
                    f"{key[0]} {key[1]!r}: {at}: service {service!r} has protocol tcp, so it gets every request as "
                    "HTTP/1.1: set its Protocol to http, http2 or grpc, or use a tcp-route"
                )


def listener_conflicts(before: ClusterView, after: ClusterView) -> Iterator[str]:
    """Yield a warning for each ``tcp`` service that a write puts behind an ``ingress-gateway``'s HTTP listener."""
    for gateway, port, service in sorted(_tcp_behind_http(after) - _tcp_behind_http(before)):
        yield (
            f"{INGRESS} {gateway!r}: the listener on port {port} sends HTTP requests to {service!r}, which has "
            "protocol tcp: give both the same Protocol"
        )


def _tcp_behind_http(view: ClusterView) -> set[tuple[str, int, str]]:
    return {
        (gateway, listener.port, service)
        for gateway in view.names(INGRESS)
        for service, listener, _ in services_behind_ingress(view.entries[INGRESS, gateway], lambda *_: None, tuple)
        if listener.protocol in HTTP_PROTOCOLS and view.may_read(DEFAULTS, service)
        if declared_protocol(view.entries, service) == "tcp"
    }
