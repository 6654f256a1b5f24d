"""The init container of an injected pod: it redirects the pod's traffic to the sidecar."""

from ipaddress import ip_address, ip_network

from node.processes.kubernetes.pod_settings import DNS_PORT, INBOUND_PORT, PROBE_PORT, SIDECAR_UID, PodSettings
from proxy.dns.nameservers import host_nameservers
from proxy.redirect.rules import Dns, Inbound, Redirection
from raftstate.model.proxy.transparent import DEFAULT_OUTBOUND_PORT


def rules_for(settings: PodSettings) -> Redirection:
    """Return a pod's rules. The sidecar intercepts only the queries to the pod's own DNS servers."""
    nameservers = tuple(ip_address(host.partition("%")[0]) for host, _ in host_nameservers())
    open_ports = [(port, port) for port in (PROBE_PORT, settings.metrics_port) if port]
    return Redirection(
        DEFAULT_OUTBOUND_PORT,
        exclude_uids=((SIDECAR_UID, SIDECAR_UID), *settings.exclude_uids),
        exclude_outbound_ports=settings.exclude_outbound_ports,
        exclude_outbound_networks=tuple(map(ip_network, settings.exclude_outbound_networks)),
        dns=Dns(DNS_PORT, only_servers=nameservers),
        inbound=Inbound(INBOUND_PORT, exclude_ports=(*open_ports, *settings.exclude_inbound_ports)),
        spares_own_addresses=True,
        holds_handshakes=True,
    )
