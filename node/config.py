"""The settings of a cluster and its nodes: each key of ``cluster.toml`` with its type, bounds and default, and where
there is one, the key of Consul's agent that means the same."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated, Final, Literal

import msgspec

from node.config_reader import Address, Addresses, Domain, Domains, File, Setting, domain, proxy_url
from node.errors import ConfigErrors
from raftstate.model.address import host_port
from raftstate.model.address import is_loopback as is_loopback_ip

SERVER: Final = "server"
CLIENT: Final = "client"
ROLES = (SERVER, CLIENT)
YEAR_S = 8760 * 3600.0
LEAF_TTL_S_MIN, LEAF_TTL_S_MAX = 60.0, YEAR_S
"""Bounds of the lifetime of services' certificates."""
ANY_ADDRESS = {"0.0.0.0": "127.0.0.1", "::": "::1"}
"""Addresses that stand for all of a host, and what its own programs dial instead."""

_NODE_NAME = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_.-]{0,198}[A-Za-z0-9_])?")
_RESERVED = "ca"
"""Its certificate would lie where that of the node CA lies."""


def name_problem(node: str) -> str:
    """Return what is wrong with a node's name, empty if nothing is. A host's full name is one."""
    if _NODE_NAME.fullmatch(node) and node != _RESERVED:
        return ""
    return (
        "must consist of at most 200 letters, digits, underscores, inner dots and dashes, and must not be "
        f"{_RESERVED!r}"
    )


def is_loopback(address: str) -> bool:
    """Return whether only this host can reach the address. A name other than ``localhost`` is not trusted to be."""
    return address == "localhost" or is_loopback_ip(address)


class RaftTimings(msgspec.Struct, frozen=True):
    """``[raft]``: times of the raft core; see `raftstate.raft.config.RaftConfig` for what they trade."""

    heartbeat_s: Annotated[float, Setting(0.01, 10)] = 0.06
    election_timeout_min_s: Annotated[float, Setting(0.05, 60)] = 0.35
    election_timeout_max_s: Annotated[float, Setting(0.06, 120)] = 0.65


class Limits(msgspec.Struct, frozen=True):
    """``[limits]``; a request beyond one is refused."""

    command_bytes_max: Annotated[int, Setting(4096, 8 * 1024 * 1024)] = 576 * 1024
    rpc_connections_max: Annotated[int, Setting(8, 1_000_000)] = 8192
    """Open connections of agents on a server's RPC port."""
    rpc_inflight_max: Annotated[int, Setting(16, 1_000_000)] = 4096
    """Requests and streams in progress on one RPC connection."""
    rpc_handshake_timeout_s: Annotated[float, Setting(0.1, 60, consul="limits.rpc_handshake_timeout")] = 5.0
    http_connections_max: Annotated[int, Setting(8, 1_000_000)] = 20000
    http_connections_per_client_max: Annotated[int, Setting(1, 1_000_000, "limits.http_max_conns_per_client")] = 256
    """From one address beyond this host; one of this host may have four fifths of all."""
    http_head_timeout_s: Annotated[float, Setting(0.1, 3600)] = 10.0
    http_body_timeout_s: Annotated[float, Setting(0.1, 3600)] = 30.0
    session_ttl_min_s: Annotated[float, Setting(1, 86400, consul="session_ttl_min")] = 10.0


class Liveness(msgspec.Struct, frozen=True):
    """``[liveness]``: node failure detection."""

    heartbeat_s: Annotated[float, Setting(0.05, 600)] = 1.0
    node_ttl_s: Annotated[float, Setting(0.2, 3600)] = 5.0
    """A node without a heartbeat for this long turns critical."""
    deregister_after_s: Annotated[float, Setting(60, YEAR_S, consul="reconnect_timeout")] = 72 * 3600.0
    """A node critical for this long leaves the catalog."""
    remove_server_after_s: Annotated[float, Setting(1, YEAR_S)] = 72 * 3600.0
    """A server dead for this long is removed from raft, if three voters remain and most of them are healthy."""


class DnsSettings(msgspec.Struct, frozen=True):
    """``[dns]``: how the DNS of every node answers."""

    service_ttls_s: Annotated[dict[str, float], Setting(0, YEAR_S, "dns_config.service_ttl", "service_ttl")] = {}
    """By service name, by prefix (``db-*``), or for all services (``*``); the longest match counts."""
    node_ttl_s: Annotated[float, Setting(0, YEAR_S, consul="dns_config.node_ttl")] = 0.0
    only_passing: Annotated[bool, Setting(consul="dns_config.only_passing")] = False
    """Whether instances with a warning are left out, as critical ones are."""
    udp_answers_max: Annotated[int, Setting(1, 100, "dns_config.udp_answer_limit", "udp_answer_limit")] = 3
    """Addresses in an answer to a client without EDNS: some of these clients cannot repeat the question over TCP."""
    max_stale_s: Annotated[float, Setting(1, 10 * YEAR_S, consul="dns_config.max_stale")] = 10 * YEAR_S
    """A node that has not heard from the servers for longer answers SERVFAIL."""
    recursors: Annotated[tuple[str, ...], Setting(consul="recursors")] = ()
    """DNS servers that resolve the names of other domains; if there are none, these names are refused."""
    recursor_timeout_s: Annotated[float, Setting(0.1, 60, consul="dns_config.recursor_timeout")] = 2.0
    alt_domain: Annotated[str, Setting(consul="alt_domain", read=domain)] = ""
    """Names may end in this as well; empty: nothing more."""

    def service_ttl_s(self, service: str) -> int:
        """Return how long clients may cache an answer about a service."""
        name, ttls = service.lower(), self.service_ttls_s
        if name in ttls:
            return int(ttls[name])
        prefixes = [key for key in ttls if key.endswith("*") and name.startswith(key[:-1])]
        return int(ttls[max(prefixes, key=len)]) if prefixes else 0


class NodeConfig(msgspec.Struct, frozen=True, kw_only=True):
    """``[nodes.NAME]``: one node of the cluster. A port that is 0 is not served."""

    name: str
    role: Literal["server", "client"] = CLIENT
    bind_address: Address = "127.0.0.1"
    """Where RPC listens (servers)."""
    advertise_address: Address
    """How others reach this node; also its address in the catalog."""
    rpc_port: int
    """0 on a client, which does not listen for RPC."""
    join: bool = False
    """A server that is added to a running cluster, not one of its founders."""
    http_address: Address = "127.0.0.1"
    http_port: int = 8500
    http_more_addresses: Addresses = ()
    """Where plain HTTP is served besides `http_address`."""
    http_socket: File = ""
    """Path of a Unix socket that serves plain HTTP; empty: none."""
    container_address: str = ""
    """This host's address in the network of its containers, which use plain HTTP there; empty: none."""
    api_open_to_network: bool = False
    """Whether the network may use the API in plain and without access control."""
    https_address: Address
    https_port: int = 0
    https_cert_file: File = ""
    https_key_file: File = ""
    https_client_ca_file: File = ""
    """The authority whose certificates clients of the HTTPS API must show; empty: they need none."""
    dns_address: Address = "127.0.0.1"
    dns_port: int = 8600
    dns_more_addresses: Addresses = ()
    """Where DNS is served besides `dns_address`."""
    data_dir: Path
    zone: Annotated[str, Setting(consul="locality.zone")] = ""
    meta: Annotated[dict[str, str], Setting(consul="node_meta")] = {}
    enable_script_checks: Annotated[bool, Setting(consul="enable_script_checks")] = False
    external_checks: Literal["on", "off", "local"]
    """Whether this agent takes part in the checks of external nodes. ``local``: also of what is at loopback and
    link-local addresses, as is the default of a node that only its own host reaches."""
    grpc_address: Address = "127.0.0.1"
    """Where Envoys of this host get their configuration (xDS). Loopback, because private keys are sent there in
    clear."""
    grpc_port: int
    grpc_tls_port: int = 0
    """Where the same is served by TLS, for clients that ask for it."""
    grpc_tls_cert_file: File
    grpc_tls_key_file: File
    leave_on_terminate: Annotated[bool, Setting(consul="leave_on_terminate")] = False
    """Whether SIGTERM makes this node leave the cluster, not only stop."""

    @property
    def is_server(self) -> bool:
        return self.role == SERVER

    @property
    def is_local(self) -> bool:
        """Whether nobody but this host reaches it."""
        api = (self.http_address, self.https_address, *self.http_more_addresses)
        return not self.container_address and all(map(is_loopback, (self.bind_address, self.advertise_address, *api)))

    @property
    def rpc_endpoint(self) -> str:
        """``host:port`` at which other nodes reach this one."""
        return host_port(self.advertise_address, self.rpc_port)

    @property
    def http_endpoint(self) -> str:
        """``host:port`` at which programs of this host reach the HTTP API."""
        return host_port(ANY_ADDRESS.get(self.http_address, self.http_address), self.http_port)


class ClusterConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The whole file; its own keys are those of ``[cluster]``."""

    path: Path
    datacenter: Annotated[str, Setting(consul="datacenter")] = "dc1"
    dns_domain: str = "consul"
    trust_domain: Domain = ""
    """Empty: made once, as ``<uuid>.consul``, when the first root is made."""
    data_dir: Path = Path("lictor-data")
    tls_dir: Path
    default_intention_policy: Literal["deny", "allow"] = "deny"
    http_allowed_hosts: Domains = ()
    """Names, besides those of loopback, under which browsers and programs may call the HTTP API."""
    acl_enabled: bool = False
    acl_token_file: File = ""
    """File with the first management token; empty: ``lictor acl bootstrap`` makes it."""
    acl_default_policy: Literal["deny", "allow"] = "deny"
    """What holds where no rule matches."""
    acme_proxy: Annotated[str, Setting(read=proxy_url)] = ""
    """The HTTP proxy by which servers reach authorities that issue certificates for gateways; empty: none."""
    fault_injection: bool = False
    log_level: Literal["debug", "info", "warning", "error"] = "info"
    leaf_ttl_s: Annotated[float, Setting(LEAF_TTL_S_MIN, YEAR_S, "connect.ca_config.leaf_cert_ttl")] = 72 * 3600.0
    raft: RaftTimings
    limits: Limits
    liveness: Liveness
    dns: DnsSettings
    nodes: dict[str, NodeConfig]
    renamed: dict[str, str]
    """By section: the name under which this host's node is started, if the file has it under another."""

    def servers(self) -> tuple[NodeConfig, ...]:
        """The servers, in the file's order."""
        return tuple(node for node in self.nodes.values() if node.is_server)

    @property
    def is_local(self) -> bool:
        """Whether nobody but this host reaches any of the nodes."""
        return all(node.is_local for node in self.nodes.values())

    def node(self, name: str) -> NodeConfig:
        """Return the named node. Raises ConfigErrors that lists the known names."""
        if name not in self.nodes:
            raise ConfigErrors(
                str(self.path), [f"nodes.{name}: not in this file; it defines {', '.join(self.nodes)}"]
            )
        return self.nodes[name]
