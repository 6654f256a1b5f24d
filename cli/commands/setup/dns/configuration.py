"""The files that make each resolver forward the agent's domains."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from ipaddress import ip_address
from pathlib import Path

from cli.errors import CliError
from node.host.dns_forwarding import (
    DNSMASQ_FILE,
    HEADER,
    LINK,
    LINK_DEPENDENCY_FILE,
    LINK_UNIT_FILE,
    NETWORK_MANAGER_FILE,
    OWN_DOMAIN,
    RESOLVED_FILE,
)
from raftstate.model.values.address import host_port, split_host_port
lazy from node.api.client.results import AgentDebugConfig

LINK_ADDRESS = "169.254.86.53/32"
"""systemd-resolved ignores a link without an address."""

_DOMAIN = re.compile(r"\w[\w.-]*", re.ASCII)
_GLOBAL_SERVER = re.compile(
    r"\[Resolve]\nDNS=\[?(?P<address>[\da-f.:]+)]?:(?P<port>\d+)\nDomains=(?P<domains>[~\w. -]+)\n", re.ASCII
)
_LOOPBACK_FOR_WILDCARD = {"0.0.0.0": "127.0.0.1", "::": "::1"}

Files = Mapping[Path, str]


class Resolver(Enum):
    """A local resolver, by the name of its unit."""

    RESOLVED = "systemd-resolved"
    DNSMASQ = "dnsmasq"
    NETWORK_MANAGER = "NetworkManager"
    """With its own dnsmasq."""


RESOLVER_OF_FILE = {
    RESOLVED_FILE: Resolver.RESOLVED,
    LINK_UNIT_FILE: Resolver.RESOLVED,
    LINK_DEPENDENCY_FILE: Resolver.RESOLVED,
    DNSMASQ_FILE: Resolver.DNSMASQ,
    NETWORK_MANAGER_FILE: Resolver.NETWORK_MANAGER,
}


@dataclass(frozen=True)
class Forwarding:
    """Where the agent serves which domains."""

    address: str
    port: int
    domains: tuple[str, ...]

    @classmethod
    def of(cls, settings: AgentDebugConfig) -> Forwarding:
        """Read an agent's ``DebugConfig``. Raises UserFacingError.

        The values go into files that root runs, so an unprivileged agent must not be able to choose their text.
        """
        if settings.get("DNSDomain") is None:
            raise CliError("the agent does not report its DNS domain")
        if not settings["DNSAddrs"]:
            raise CliError("the agent does not serve DNS: set its dns_port, and restart it")
        names = filter(None, (settings["DNSDomain"], settings["DNSAltDomain"], OWN_DOMAIN))
        domains = tuple(dict.fromkeys(name.strip(".") for name in names))
        if not all(map(_DOMAIN.fullmatch, domains)):
            raise CliError(f"the agent's DNS domains are not valid: {domains}")
        try:
            host, port = split_host_port(settings["DNSAddrs"][0].partition("://")[2])
            address = str(ip_address(ip_address(host).packed))  # without an IPv6 zone, which is free text
        except ValueError:
            raise CliError(f"the agent's dns_address must be an IP address: {settings['DNSAddrs'][0]}") from None
        return cls(_LOOPBACK_FOR_WILDCARD.get(address, address), port, domains)

    @classmethod
    def of_global_server(cls, text: str) -> Forwarding:
        """Read the content of `RESOLVED_FILE`. Raises UserFacingError."""
        match = _GLOBAL_SERVER.fullmatch(text.removeprefix(HEADER))
        if match is None:
            raise CliError(
                f"{RESOLVED_FILE} was edited: move your settings to another file, and run lictor setup dns"
            )
        return cls(match["address"], int(match["port"]), tuple(_DOMAIN.findall(match["domains"])))

    @property
    def server(self) -> str:
        """The address with its port."""
        return host_port(self.address, self.port)

    @property
    def routing_domains(self) -> str:
        """The domains as systemd-resolved takes those that are not search domains."""
        return " ".join(f"~{domain}" for domain in self.domains)


def for_dnsmasq(forwarding: Forwarding, file: Path) -> Files:
    """Forward the domains, and allow private addresses in them despite ``stop-dns-rebind``."""
    domains = "/".join(forwarding.domains)
    return {file: f"{HEADER}server=/{domains}/{forwarding.address}#{forwarding.port}\nrebind-domain-ok=/{domains}/\n"}


def for_resolved(forwarding: Forwarding) -> Files:
    """Make the agent the server of a dummy link, which shares no setting with the host's other servers.

    A global server would also get ordinary names, whatever its routing domains.
    """
    unit = f"""{HEADER}[Unit]
Description=Forward Lictor's DNS domains to its agent
After=systemd-resolved.service
PartOf=systemd-resolved.service
Before=lictor-agent.service

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sh -c 'ip link add {LINK} type dummy || ip link add {LINK} type bridge'
ExecStart=ip address add {LINK_ADDRESS} dev {LINK} scope global
ExecStart=ip link set {LINK} up
ExecStart=resolvectl default-route {LINK} no
ExecStart=resolvectl llmnr {LINK} no
ExecStart=resolvectl dnssec {LINK} no
ExecStart=resolvectl dnsovertls {LINK} no
ExecStart=resolvectl domain {LINK} {forwarding.routing_domains}
ExecStart=resolvectl dns {LINK} {forwarding.server}
ExecStopPost=-ip link delete {LINK}
"""
    return {LINK_UNIT_FILE: unit, LINK_DEPENDENCY_FILE: f"{HEADER}[Unit]\nWants={LINK_UNIT_FILE.name}\n"}
