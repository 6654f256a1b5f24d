"""Translates ``ingress-gateway`` entries into the equivalent ``api-gateway`` and routes. Pure.

Gateways see only the translation. Each listener is named after its port.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import msgspec

from raftstate.entries.kinds.api_gateway import API_GATEWAY, Listener
from raftstate.entries.kinds.http_route import HTTP_ROUTE
from raftstate.entries.kinds.ingress_gateway import (
    ALL,
    INGRESS_GATEWAY,
    IngressEntry,
    IngressListener,
    IngressService,
    tls_of,
)
from raftstate.entries.kinds.tcp_route import TCP_ROUTE
from raftstate.model.proxy.protocol import service_protocol

Entry = Mapping[str, Any]
Services = Callable[[], Iterable[str]]
"""Returns the services of the mesh."""
Lookup = Callable[[str, str], Entry | None]

CONSUL_DOMAIN = "consul"
"""The DNS domain that every mesh serves, in addition to any configured one."""


def default_host(service: str) -> str:
    """Return the default hostname of a service, which matches in any domain."""
    return f"{service}.ingress.*"


def listeners_of(gateway: str, entry: Entry) -> dict[str, Any]:
    """Return the ``api-gateway`` entry that has the same listeners as an ``ingress-gateway``.

    TLS listeners refer to the entry itself as their certificate. This reference stands for the certificate that the
    mesh CA issues to the gateway.
    """
    ingress = msgspec.convert(entry, IngressEntry)
    return {"Listeners": [_listener(gateway, ingress, listener) for listener in ingress.listeners]}


def _listener(gateway: str, parsed: IngressEntry, listener: IngressListener) -> dict[str, Any]:
    fields = {
        "Name": str(listener.port),
        "Port": listener.port,
        "Protocol": "tcp" if is_tcp_listener(listener) else "http",
    }
    if (tls := tls_of(parsed, listener)) is None:
        return fields
    tls_fields = {
        "Certificates": [{"Kind": INGRESS, "Name": gateway}],
        "MinVersion": tls.tls_min_version,
        "MaxVersion": tls.tls_max_version,
        "CipherSuites": tls.cipher_suites,
    }
    return {**fields, "TLS": tls_fields}


def certificate_hosts(entry: Entry) -> tuple[str, ...] | None:
    """Return the ``Hosts`` for which an ``ingress-gateway`` needs a certificate; None if it has no TLS listener."""
    ingress = msgspec.convert(entry, IngressEntry)
    tls_listeners = [listener for listener in ingress.listeners if tls_of(ingress, listener) is not None]
    if not tls_listeners:
        return None
    return tuple(
        sorted({host.lower() for item in tls_listeners for service in item.services for host in service.hostnames})
    )


def uses_default_hosts(entry: Entry) -> bool:
    """Whether an ``ingress-gateway`` serves a service without ``Hosts`` over TLS."""
    ingress = msgspec.convert(entry, IngressEntry)
    tls_listeners = [listener for listener in ingress.listeners if tls_of(ingress, listener) is not None]
    return any(not service.hosts for item in tls_listeners for service in item.services)


def routed_hosts(entry: Entry) -> tuple[str, ...]:
    """Return the names that the certificate of an ``ingress-gateway`` must have, in any cluster."""
    default_hosts = [f"*.ingress.{CONSUL_DOMAIN}"] if uses_default_hosts(entry) else []
    return (*(certificate_hosts(entry) or ()), *default_hosts)


def ingress_names(domain: str, datacenter: str) -> tuple[str, str]:
    """Return the wildcards that cover the default hostnames of services in a DNS domain."""
    return f"*.ingress.{domain}", f"*.ingress.{datacenter}.{domain}"


def is_tcp_listener(listener: IngressListener) -> bool:
    """Whether a listener forwards TCP connections."""
    return listener.protocol.lower() in ("", "tcp")


def translate_ingress(gateway: str, entry: Entry, lookup: Lookup, services: Services) -> dict[tuple[str, str], Entry]:
    """Return all entries that an ``ingress-gateway`` translates to, by kind and name."""
    entries: dict[tuple[str, str], Entry] = {(API_GATEWAY.name, gateway): listeners_of(gateway, entry)}
    for listener in msgspec.convert(entry, IngressEntry).listeners:
        parents = [{"Kind": API_GATEWAY.name, "Name": gateway, "SectionName": str(listener.port)}]
        if is_tcp_listener(listener):
            backends = [_backend(item) for item in listener.services]
            entries[TCP_ROUTE.name, f"{gateway}:{listener.port}"] = {"Parents": parents, "Services": backends}
            continue
        for service in exposed_services(listener, lookup, services):
            entries[HTTP_ROUTE.name, f"{gateway}:{listener.port}:{service.reference}"] = {
                "Parents": parents,
                "Hostnames": service.hostnames or [default_host(service.name)],
                "Rules": [{"Services": [_backend(service)]}],
            }
    return entries


def _backend(service: IngressService) -> dict[str, str]:
    return {"Name": service.name} | ({"Port": service.port} if service.port else {})


def exposed_services(listener: IngressListener, lookup: Lookup, services: Services) -> Iterator[IngressService]:
    """Yield the services behind a listener. ``*`` matches all services that have the listener's protocol.

    Source: ``checkProtocolMatch`` in Consul's state store.
    """
    explicit = {item.name for item in listener.services}
    for service in listener.services:
        if service.name != ALL:
            yield service
            continue
        for name in _services_with_protocol(listener.protocol.lower(), services(), lookup):
            if name not in explicit:
                yield msgspec.structs.replace(service, name=name)


def _services_with_protocol(protocol: str, names: Iterable[str], lookup: Lookup) -> list[str]:
    """Return the sorted services whose defaults specify this protocol."""
    return [name for name in sorted(names) if service_protocol(lookup, name) == protocol]


def services_behind_ingress(
    entry: Entry, lookup: Lookup, services: Services
) -> Iterator[tuple[str, Listener, list[str]]]:
    """Yield the services behind an ``ingress-gateway``, each with its listener and its configured hosts."""
    for listener in msgspec.convert(entry, IngressEntry).listeners:
        api_listener = Listener(str(listener.port), listener.port, protocol=listener.protocol.lower() or "tcp")
        for service in exposed_services(listener, lookup, services):
            yield service.name, api_listener, list(service.hosts)


def wildcard_ports(entry: Entry) -> list[int]:
    """Return the ports of the ``ingress-gateway`` listeners that route to ``*``."""
    ingress = msgspec.convert(entry, IngressEntry)
    return [
        listener.port for listener in ingress.listeners if any(service.name == ALL for service in listener.services)
    ]


INGRESS = INGRESS_GATEWAY.name
