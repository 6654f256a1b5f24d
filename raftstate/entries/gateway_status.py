"""The ``Status`` of gateways and routes: which routes are bound, and any errors. Pure."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import msgspec

from raftstate.entries.gateway_routes import ROUTES, AttachedRoutes, common_hosts, listing_of
from raftstate.entries.ingress import INGRESS, services_behind_ingress
from raftstate.entries.kinds.api_gateway import API_GATEWAY, GatewayEntry, Listener
from raftstate.entries.kinds.http_route import HTTP_ROUTE, HttpRouteEntry, Parent
from raftstate.entries.kinds.tcp_route import TCP_ROUTE, TcpRouteEntry
from raftstate.entries.kinds.terminating_gateway import TERMINATING_GATEWAY
from raftstate.model.proxy.external import GatewayLink

Entries = Mapping[tuple[str, str], Mapping[str, Any]]
"""By kind and name."""
KINDS_WITH_STATUS = (API_GATEWAY.name, HTTP_ROUTE.name, TCP_ROUTE.name)


def status(kind: str, name: str, entries: Entries, errors: Iterable[str] = ()) -> dict[str, Any]:
    """Return the ``Status`` of an entry in Consul's format. ``errors``: errors that the running gateways report."""
    entry = entries[kind, name]
    if kind == API_GATEWAY.name:
        conditions = [*_gateway_status(name, msgspec.convert(entry, GatewayEntry), entries)]
        conditions += [_reported_error(name, text) for text in errors]
        return {"Conditions": conditions}
    if kind == TCP_ROUTE.name:
        tcp = msgspec.convert(entry, TcpRouteEntry)
        return _route_status(kind, tcp.parents, (), entries)
    http = msgspec.convert(entry, HttpRouteEntry)
    return _route_status(kind, http.parents, http.hostnames, entries)


def _route_status(kind: str, parents: Sequence[Parent], hosts: Sequence[str], entries: Entries) -> dict[str, Any]:
    conditions = {parent: _bound_condition(kind, parent, hosts, entries) for parent in set(parents)}
    return {"Conditions": [conditions[parent] for parent in parents]}


def _condition(type: str, problem: str, reason: str, message: str, resource: Mapping[str, str]) -> dict[str, Any]:
    condition = {"Type": type, "Status": "False" if problem else "True", "Reason": problem or reason}
    return {**condition, "Message": message, "Resource": {key: value for key, value in resource.items() if value}}


def _reported_error(name: str, text: str) -> dict[str, Any]:
    """Return the condition for an error that a gateway reports, such as an unreadable certificate."""
    resource = {"Kind": API_GATEWAY.name, "Name": name}
    return {"Type": "Trouble", "Status": "True", "Reason": "Reported", "Message": text, "Resource": resource}


def _gateway_status(name: str, parsed: GatewayEntry, entries: Entries) -> Iterator[dict[str, Any]]:
    gateway = {"Kind": API_GATEWAY.name, "Name": name}
    problem, text = (
        ("", "the gateway has listeners") if parsed.listeners else ("NoListeners", "the gateway has no Listeners")
    )
    yield _condition("Accepted", problem, "Accepted", text, gateway)
    for listener in parsed.listeners:
        references = listener.tls.certificates if listener.tls is not None else ()
        missing = [f"{item.kind} {item.name}" for item in references if (item.kind, item.name) not in entries]
        text = f"there is no {', no '.join(missing)}" if missing else "all referenced certificates exist"
        problem = "InvalidCertificateRef" if missing else ""
        resource = {**gateway, "SectionName": listener.name}
        yield _condition("ResolvedRefs", problem, "ResolvedRefs", text, resource)


def _bound_condition(kind: str, parent: Parent, hosts: Iterable[str], entries: Entries) -> dict[str, Any]:
    resource = {"Kind": API_GATEWAY.name, "Name": parent.name, "SectionName": parent.section_name}
    entry = entries.get((API_GATEWAY.name, parent.name))
    if entry is None:
        return _condition("Bound", "GatewayNotFound", "", f"there is no api-gateway {parent.name!r}", resource)
    selected = [
        Listener(hostname=item.get("Hostname", ""), protocol=item.get("Protocol", "http"))
        for item in entry.get("Listeners") or ()  # not converted: a listener may have thousands of certificates
        if parent.selects(item.get("Name", ""), item.get("Port", 0))
    ]
    if not selected:
        text = f"api-gateway {parent.name!r} has no listener"
        text += f" {parent.section_name!r}" if parent.section_name or not parent.port else ""
        text += f" on port {parent.port}" if parent.port else ""
        return _condition("Bound", "ListenerNotFound", "", text, resource)
    compatible = [item for item in selected if ROUTES[item.protocol].name == kind]
    if not compatible:
        text = (
            f"the listener's protocol is {selected[0].protocol}, so it accepts only "
            f"{ROUTES[selected[0].protocol].name} entries"
        )
        return _condition("Bound", "UnsupportedProtocol", "", text, resource)
    if kind == HTTP_ROUTE.name and not any(
        common_hosts(name, hosts) for name in {item.hostname for item in compatible}
    ):
        text = f"none of the route's Hostnames matches the listener's Hostname, {compatible[0].hostname}"
        return _condition("Bound", "NoMatchingListenerHostname", "", text, resource)
    return _condition("Bound", "", "Bound", "the route is bound", resource)


def services_behind(
    gateway: str, entries: Entries, all_services: Iterable[str] = ()
) -> Iterator[tuple[str, Listener, list[str]]]:
    """Yield the services that a gateway routes to, each with its listener and hostnames.

    ``all_services``: the services that ``*`` matches.
    """
    entry = entries.get((API_GATEWAY.name, gateway))
    if entry is None and (ingress := entries.get((INGRESS, gateway))) is not None:
        yield from services_behind_ingress(ingress, lambda *key: entries.get(key), lambda: all_services)
    attached = AttachedRoutes(gateway, listing_of(entries))
    for listener in msgspec.convert(entry, GatewayEntry).listeners if entry is not None else ():
        for _, route in attached.for_listener(listener):
            if isinstance(route, TcpRouteEntry):
                yield from ((service.name, listener, []) for service in route.services)
            elif hosts := common_hosts(listener.hostname, route.hostnames):
                for name in dict.fromkeys(service.name for rule in route.rules for service in rule.services):
                    yield name, listener, hosts


def ingress_rows(gateway: str, entries: Entries, all_services: Iterable[str]) -> list[dict[str, Any]]:
    """Return `services_behind` in the form of Consul's ``/v1/catalog/gateway-services``."""
    kind = API_GATEWAY.name if (API_GATEWAY.name, gateway) in entries else INGRESS
    explicit = {(service, listener.port) for service, listener, _ in services_behind(gateway, entries)}
    rows: dict[tuple[str, int], dict[str, Any]] = {}
    for service, listener, hosts in services_behind(gateway, entries, all_services):
        key = service, listener.port  # several routes may lead there
        row = rows.setdefault(
            key, _row(gateway, kind, service) | {"Port": listener.port, "Protocol": listener.protocol}
        )
        if named := [host for host in hosts if kind == INGRESS or host != "*"]:
            row["Hosts"] = list(dict.fromkeys((*row.get("Hosts", ()), *named)))
        if key not in explicit:
            row["FromWildcard"] = True
    return list(rows.values())


def external_rows(gateway: str, links: Iterable[GatewayLink]) -> list[dict[str, Any]]:
    """Like `ingress_rows`, for a terminating gateway."""
    return [msgspec.to_builtins(link) | _row(gateway, TERMINATING_GATEWAY.name, link.service) for link in links]


def _row(gateway: str, kind: str, service: str) -> dict[str, Any]:
    return {"Gateway": {"Name": gateway}, "Service": {"Name": service}, "GatewayKind": kind}
