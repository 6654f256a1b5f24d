"""Settings of a local agent."""

from pathlib import Path

import msgspec

from node.config.definitions.services_and_checks import REMOTE_SCRIPTS_DISABLED, SCRIPTS_DISABLED
from node.host.ipv6 import HAS_IPV6
from raftstate.model.values.address import listen_address


class AgentOptions(msgspec.Struct):
    """Settings of one node's agent. A reload of the configuration changes some of them."""

    node: str
    address: str
    """The advertise address."""
    data_dir: Path
    """The agent keeps its files in ``agent/`` below it."""
    datacenter: str = "dc1"
    wan_address: str = ""
    """The address at which other datacenters reach this node; empty if it is ``address``."""
    tagged_addresses: dict[str, str] = msgspec.field(default_factory=dict)
    """The node's tagged addresses besides ``lan`` and ``wan``."""
    translate_wan_addrs: bool = False
    zone: str = ""
    meta: dict[str, str] = msgspec.field(default_factory=dict)
    is_server: bool = False
    bootstrap: bool = False
    """Whether this server is configured to bootstrap a cluster alone."""
    log_level: str = "INFO"
    """The log level as spelled in the configuration."""
    rpc_port: int = 0
    join_port: int = 0
    peering_port: int = 0
    """The port on which this server accepts peered clusters; 0 unless it is open."""
    http_port: int = 8500
    dns_port: int = 8600
    dns_addresses: tuple[str, ...] = ()
    """IP addresses at which DNS is served."""
    dns_domains: tuple[str, ...] = ("consul", "lictor")
    """All the domains that are served: the configured ones below, and the built-in ones."""
    dns_domain: str = "consul"
    dns_alt_domain: str = ""
    dns_recursors: tuple[str, ...] = ()
    api_ports: tuple[int, ...] = ()
    """The ports of the HTTP API and xDS, with and without TLS."""
    api_on_loopback: bool = False
    """Whether they are open only on loopback."""
    grpc_port: int = 0
    """The plaintext xDS port for this host's Envoys; 0 disables it."""
    grpc_tls_port: int = 0
    """The xDS port with TLS."""
    grpc_tls_verifies_clients: bool = False
    """Whether that port requires a client certificate."""
    default_allow: bool = False
    """Whether a call that no intention matches is allowed (``default_intention_policy``)."""
    enable_script_checks: bool = False
    external_checks: str = "on"
    """Whether this agent checks external nodes; see `NodeConfig`."""
    configured_scripts: frozenset[tuple[str, ...]] = frozenset()
    """Commands of the checks in the agent's own configuration files, which only those files may register."""
    sync_interval_s: float = 60.0
    """Interval between full syncs with the catalog, before jitter is added."""
    register_wait_s: float = 5.0
    """How long a registration waits for the catalog before it is left to anti-entropy."""
    heartbeat_s: float = 3.0
    """Interval between heartbeats on a sidecar's stream."""
    sidecar_ack_timeout_s: float = 10.0
    """A sidecar that sends no acknowledgement for this long is considered hung, and its check becomes critical."""
    sidecar_grace_s: float = 10.0
    """How long a sidecar has to reconnect after the agent starts, before its check becomes critical."""
    cache_after_s: float = 3.0
    """How long a starting agent waits for a leader before it serves sidecars and DNS from its disk cache."""
    cache_retention_s: float = 60.0
    """How long a deregistered sidecar stays in that cache, counted while the cluster has a leader."""
    sidecar_port_min: int = 21000
    """Start of the port range that is assigned to ``Connect.SidecarService``. The default range is Consul's."""
    sidecar_port_max: int = 21255

    @property
    def address_for_proxies(self) -> str:
        """The node address from which proxies derive where they listen by default; see `listen_address`.

        It is ``::``, which includes IPv4, if only the WAN address is IPv6.
        """
        needs_ipv6 = HAS_IPV6 and ":" in self.wan_address and listen_address("", "", self.address) == "0.0.0.0"
        return "::" if needs_ipv6 else self.address

    def translates(self, datacenter: str) -> bool:
        """Whether the addresses of a datacenter's nodes and services are replaced with their WAN addresses."""
        return self.translate_wan_addrs and datacenter.lower() != self.datacenter.lower()

    def script_problem(self, command: tuple[str, ...], *, is_from_file: bool) -> str:
        """Return why a check may not run its command; empty if it may, or has none."""
        if not command or self.enable_script_checks:
            return ""
        if not is_from_file:
            return REMOTE_SCRIPTS_DISABLED
        return "" if command in self.configured_scripts else SCRIPTS_DISABLED
