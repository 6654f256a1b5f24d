"""Finds the on-demand upstream for an intercepted connection's address or hostname. Pure."""

import socket
from contextlib import suppress
from ipaddress import ip_address

from raftstate.model.proxy.transparent import (
    AMBIGUOUS,
    CLUSTER_IP,
    VIRTUAL_V6,
    MeshService,
    PodAddress,
    TransparentConfig,
    alias_address,
    restriction,
    upstream_name,
)
from raftstate.model.values.address import host_port, is_ip

_V6_PREFIX = VIRTUAL_V6.network_address.packed[:12]
RESTRICTED = "(restricted)"
"""Stands for the upstream of a service that the sidecar's ACL token may not read."""


class Destinations:
    """The lookup tables for one version of the ``transparent`` section. Addresses are packed."""

    def __init__(self, config: TransparentConfig) -> None:
        self.config = config
        self.services: dict[str, MeshService] = {service.key: service for service in config.services}
        self.by_address: dict[bytes, str] = {}
        """Virtual addresses, which match every port."""
        self.by_endpoint: dict[tuple[bytes, int], str] = {}
        """The IP addresses of external services, instances that are dialed directly, and ClusterIPs."""
        self.declaring_services: dict[bytes, list[str]] = {}
        """By address: the services with named ports that have a directly dialed instance there."""
        self.dialed: dict[tuple[bytes, int], str] = {}
        """The IP addresses of external services as ``HOST:PORT``, which tells the gateway where a call must go."""
        self.hosts_by_port: dict[int, dict[str, str]] = {}
        """The hostnames and wildcards of external services."""
        self._hostnames: dict[str, list[str]] = {}
        """By upstream: the hostnames of an external service, without wildcards."""
        self._pods: dict[bytes, tuple[str, PodAddress]] = {}
        """By address: each injected pod, with its identity."""
        self._restricted = frozenset(config.restricted)
        for service in config.services:
            self._add(service)
        for service in config.services:  # last, so that no instance can register a ClusterIP as its own address
            for route in service.routes:
                self.by_endpoint[ip_address(route.address).packed, route.port] = route.upstream(service.name)

    def _add(self, service: MeshService) -> None:
        name = upstream_name(service.name)
        packed = socket.inet_aton(service.address)
        self.by_address[packed] = self.by_address[_V6_PREFIX + packed] = name
        for port in (upstream_name(service.name, port=item) for item in service.ports):
            alias = socket.inet_aton(alias_address(port))
            self.by_address.setdefault(alias, port)
            self.by_address.setdefault(_V6_PREFIX + alias, port)
        for address in service.manual_addresses:
            self.by_address[ip_address(address).packed] = name
        for address in service.ambiguous_addresses:
            self.by_address[ip_address(address).packed] = upstream_name(service.name, AMBIGUOUS)
        for host in service.hosts:
            if is_ip(host):
                endpoint = ip_address(host).packed, service.port
                self.by_endpoint.setdefault(endpoint, name)
                self.dialed[endpoint] = host_port(host, service.port)
            else:
                self.hosts_by_port.setdefault(service.port, {}).setdefault(host, name)
                if "*" not in host:
                    self._hostnames.setdefault(name, []).append(host)
        for pod in service.pods:
            self._pods[ip_address(pod.address).packed] = (service.name, pod)
        for instance in service.direct:
            with suppress(ValueError):  # registered with a hostname
                endpoint = ip_address(instance.address).packed, instance.port
                self.by_endpoint[endpoint] = upstream_name(service.name, instance.id, instance.port_name)
                if service.ports and service.name not in self.declaring_services.get(endpoint[0], ()):
                    self.declaring_services.setdefault(endpoint[0], []).append(service.name)

    def for_pod(self, packed: bytes, port: int) -> str:
        """Return the upstream for any port of an injected pod that its sidecar intercepts, or ``""``."""
        if packed not in self._pods:
            return ""
        service, pod = self._pods[packed]
        if any(first <= port <= last for first, last in pod.excluded_ports):
            return ""
        return upstream_name(service, CLUSTER_IP + host_port(pod.address, port))

    def is_restricted(self, name: str, port: int = 0) -> bool:
        """Whether a service's key, a hostname or an address belongs to a service that the token may not read."""
        return bool(self._restricted) and restriction(name, port) in self._restricted

    def has_hosts(self, port: int) -> bool:
        """Whether the hostname can decide where a connection to a port goes."""
        return port in self.hosts_by_port or port in self.config.restricted_ports

    def siblings(self, hosts: tuple[str, ...], port: int) -> list[str]:
        """Return the other hostnames that are listed in the ``Destination`` of any of these hosts."""
        listed = (item for host in hosts for item in self._hostnames.get(self.for_host(host, port), ()))
        return [item for item in listed if item not in hosts]

    def for_host(self, host: str, port: int) -> str:
        """Return the upstream whose ``Destination`` matches a hostname, `RESTRICTED` or ``""``.

        The longest wildcard wins.
        """
        if not host or not self.has_hosts(port):
            return ""
        hosts, labels = self.hosts_by_port.get(port, {}), host.split(".")
        candidates = (host, *(".".join(("*", *labels[start:])) for start in range(1, len(labels))))
        for candidate in candidates:
            if candidate in hosts:
                return hosts[candidate]
            if self.is_restricted(candidate, port):
                return RESTRICTED
        return ""
