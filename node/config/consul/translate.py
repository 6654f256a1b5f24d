"""Translation of Consul's agent configuration into Lictor's terms. Pure.

Consul's reference, "Agent configuration", defines the keys. `node.config.consul.keys` lists how each is handled.
"""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from node.config.consul.addresses import BadAddress, default_advertise_address, resolve
from node.config.consul.agent import CheckTlsFiles, ConsulAgent
from node.config.consul.audit_log import read_audit_log
from node.config.consul.certificate_authority import read_vault
from node.config.consul.definitions import read_checks, read_services, replacement_warnings
from node.config.consul.differences import differences
from node.config.consul.federation import read_federation
from node.config.consul.host import Host
from node.config.consul.joining import read_addresses, read_joining
from node.config.consul.keys import KEYS
from node.config.consul.limits import read_limits
from node.config.consul.parsed_config import GRPC_VERIFY_KEY, ParsedConfig, classify_keys
from node.config.consul.tls_versions import read_tls_versions
from node.config.node_name import default_node_name
from node.config.settings import (
    ANY_ADDRESS,
    COMMAND_BYTES_MAX,
    SERVER,
    VALUE_BYTES_MAX,
    DnsSettings,
    Limits,
    Liveness,
    is_loopback,
    name_problem,
)
from node.config.trusted_network import ADVICE
from node.errors import ConfigErrors
from raftstate.model.rows.autopilot import SERVERS_MAX, THRESHOLD_S_MAX, TRAILING_LOGS_MAX
from raftstate.model.values.durations import format_duration

DEV = {"server": True, "bind_addr": "127.0.0.1", "ports": {"grpc": 8502}}
"""The defaults of ``-dev``, as in Consul."""
LOG_LEVELS = {
    "trace": "debug", "debug": "debug", "info": "info", "warn": "warning", "warning": "warning", "err": "error",
    "error": "error", "off": "error",
}  # fmt: skip
TOKEN_CHARS_MIN = 32
_UNBOUNDED = ("limits.http_max_conns_per_client", "limits.rpc_handshake_timeout")
"""Keys for which 0 or -1 means no limit."""
_DEFAULTS_FOR_ZERO_S = {
    "reconnect_timeout": Liveness().deregister_after_s,
    "dns_config.recursor_timeout": DnsSettings().recursor_timeout_s,
}
"""Keys for which 0 means the default, as in Consul."""
AUTOPILOT_KEYS = {
    "cleanup_dead_servers": ("CleanupDeadServers", 0, 1),
    "max_trailing_logs": ("MaxTrailingLogs", 1, TRAILING_LOGS_MAX),
    "min_quorum": ("MinQuorum", 0, SERVERS_MAX),
    "last_contact_threshold": ("LastContactThresholdS", 0, THRESHOLD_S_MAX),
    "server_stabilization_time": ("ServerStabilizationTimeS", 0, THRESHOLD_S_MAX),
}
"""For each key: the stored field, and its minimum and maximum."""
_FAMILY_TAGS = {
    "advertise_addr_ipv4": "lan_ipv4",
    "advertise_addr_ipv6": "lan_ipv6",
    "advertise_addr_wan_ipv4": "wan_ipv4",
    "advertise_addr_wan_ipv6": "wan_ipv6",
}
_TOKENS = ("default", "agent", "agent_recovery", "replication", "config_file_service_registration", "dns")


class InvalidConsulConfig(ConfigErrors):
    """The configuration has invalid or unsupported keys."""

    def __init__(self, source: str, problems: list[str], agent: ConsulAgent) -> None:
        super().__init__(source, problems)
        self.agent = agent
        """The translation of the other keys, in which to look for further problems."""


def translate(config: Mapping[str, Any], host: Host, *, dev: bool = False, complete: bool = True) -> ConsulAgent:
    """Translate a merged configuration. Raises InvalidConsulConfig with all of its errors.

    ``complete``: whether the configuration is final, with no flags still to be added.
    """
    parsed = classify_keys(config)
    agent = _Translation(parsed, host, dev=dev, complete=complete).agent()
    if parsed.problems:
        problems = list(dict.fromkeys(parsed.problems))  # one address may serve several ports
        raise InvalidConsulConfig("the configuration", problems, agent)
    return agent


class _Translation:
    """One translation: each method reads the keys of one topic."""

    def __init__(self, parsed: ParsedConfig, host: Host, *, dev: bool, complete: bool) -> None:
        self._parsed = parsed
        self._host = host
        self._dev = dev
        self._complete = complete
        self._server = parsed.boolean("server")
        self._warnings = parsed.warnings
        self._origins: dict[str, str] = {}
        self._tables: dict[str, dict[str, Any]] = {"cluster": {}, "dns": {}, "limits": {}, "liveness": {}, "node": {}}

    def agent(self) -> ConsulAgent:
        parsed = self._parsed
        self._copy_direct_keys()
        self._set("cluster.dns_domain", "domain", parsed.text("domain", "consul").rstrip("."))
        if parsed.is_set("connect.ca_config.cluster_id"):
            domain = f"{parsed.text('connect.ca_config.cluster_id')}.consul"
            self._set("cluster.trust_domain", "connect.ca_config.cluster_id", domain)
        self._set("cluster.log_level", "log_level", self._log_level())
        self._set("node.role", "server", SERVER if self._server else "client")
        self._dns()
        self._addresses()
        issued_by_node_ca = self._https()
        self._peering_port()
        self._grpc_tls()
        self._xds_client_certificates()
        for target, origin, version in read_tls_versions(parsed):
            self._set(target, origin, version)
        self._acls()
        self._size_limits()
        for target, origin, value in read_limits(parsed, is_server=self._server):
            self._set(target, origin, value)
        self._federation()
        for key, value in read_audit_log(parsed, self._host).items():
            self._set(f"audit_log.{key}", "audit", value)
        if parsed.rows("watches") and not any(map(self._tables["node"].get, ("http_port", "http_socket"))):
            parsed.add_error("watches", "the HTTP API is required: set ports.http")
        if not parsed.is_set("data_dir") and not self._dev:
            parsed.add_error("data_dir", "is missing: set it to the directory for this agent's data")
        joining = read_joining(parsed, self._host, dev=self._dev, is_final=self._complete, local=self._is_local())
        if joining.addresses or parsed.is_set("retry_join"):
            self._set("join.retry_join", "retry_join", list(joining.addresses))
        services = tuple(read_services(parsed))
        checks = tuple(read_checks(parsed))
        self._warnings += replacement_warnings(services, checks)
        self._warnings += differences(parsed, self._host, dev=self._dev)
        return ConsulAgent(
            node=self._node(),
            server=self._server,
            dev=self._dev,
            data_dir=self._path("data_dir"),
            tables=self._tables,
            origins=self._origins,
            joining=joining,
            given=frozenset(filter(parsed.is_set, parsed.values)),
            primary_datacenter=parsed.text("primary_datacenter"),
            bootstraps_alone=joining.bootstrap_expect == 1,
            log_level=parsed.text("log_level", "INFO"),
            initial_token=self._initial_token(),
            tokens={
                kind: parsed.text(f"acl.tokens.{kind}") for kind in _TOKENS if parsed.is_set(f"acl.tokens.{kind}")
            },
            persists_tokens=parsed.boolean("acl.enable_token_persistence"),
            services=services,
            checks=checks,
            local_scripts=parsed.boolean("enable_local_script_checks"),
            check_tls=self._check_tls(),
            entries=self._bootstrap_entries(),
            autopilot=self._autopilot(),
            vault=read_vault(parsed),
            own_https_certificate=issued_by_node_ca,
            node_id=self._node_id(),
            pid_file=self._path("pid_file"),
            watches=tuple(parsed.rows("watches")),
            auto_reload=parsed.boolean("auto_reload_config"),
            certificate_files=self._certificate_files(),
            notes=parsed.notes,
            warnings=tuple(self._warnings),
        )

    def _set(self, target: str, origin: str, value: Any) -> None:
        table, _, key = target.partition(".")
        self._tables.setdefault(table, {})[key] = value
        self._origins[target] = origin

    def _copy_direct_keys(self) -> None:
        for name, value in self._parsed.values.items():
            if KEYS[name].handling == "copied" and value not in ("", [], {}):
                self._set(
                    KEYS[name].text,
                    name,
                    self._path(name) if KEYS[name].is_path else self._within_bounds(name, value),
                )

    def _dns(self) -> None:
        parsed = self._parsed
        if parsed.is_set("recursors"):
            self._set("dns.recursors", "recursors", read_addresses(parsed, "recursors", self._host.interfaces))
        if parsed.is_set(key := "dns_config.udp_answer_limit"):
            self._set("dns.udp_limits_srv", key, True)
        strategy = parsed.text(key := "dns_config.recursor_strategy")
        if strategy in ("sequential", "random"):
            self._set("dns.recursor_strategy", key, strategy)
        elif strategy:
            parsed.ignore(key, f"it must be sequential or random, not {strategy!r}")

    def _within_bounds(self, name: str, value: Any) -> Any:
        """Return the nearest value that Lictor allows."""
        key = KEYS[name]
        if key.bounds is None or key.kind == "map":
            return value
        number = self._parsed.seconds(name, "0s") if key.kind == "duration" else value
        if name in _UNBOUNDED and number <= 0:
            return key.bounds[1]
        if name in _DEFAULTS_FOR_ZERO_S and number == 0:
            return format_duration(_DEFAULTS_FOR_ZERO_S[name])
        if (nearest := min(max(number, key.bounds[0]), key.bounds[1])) == number:
            return value
        used = format_duration(nearest) if key.kind == "duration" else nearest
        self._warnings.append(f"{name} is out of range, so {used} is used")
        return used

    @property
    def _datacenter(self) -> str:
        return self._parsed.text("datacenter", "dc1")

    def _bootstrap_entries(self) -> tuple[Mapping[str, Any], ...]:
        """Return the initial configuration entries. As in Consul, only the primary datacenter writes them."""
        entries = tuple(self._entries())
        primary = self._parsed.text("primary_datacenter") or self._datacenter
        if entries and primary.lower() != self._datacenter.lower():
            self._warnings.append(
                "config_entries.bootstrap has no effect unless this datacenter is promoted: "
                f"primary_datacenter is {primary}"
            )
        return entries

    def _node(self) -> str:
        name = self._parsed.text("node_name", self._default_node_name())
        if problem := name_problem(name):
            self._parsed.add_error("node_name", f"{name!r} {problem}: set a name with -node")
        return name

    def _default_node_name(self) -> str:
        data_dir = self._path("data_dir")
        return (
            default_node_name(self._host.name, Path(data_dir), self._host.has_file) if data_dir else self._host.name
        )

    def _node_id(self) -> str:
        text = self._parsed.text("node_id").lower()
        if text and not re.fullmatch(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", text):
            self._parsed.add_error("node_id", f"must be a UUID, not {text!r}")
        return text

    def _path(self, key: str) -> str:
        return self._host.path(self._parsed.text(key))

    # Addresses and ports

    def _addresses(self) -> None:
        parsed = self._parsed
        bind = self._address("bind_addr", "0.0.0.0")
        self._set("node.bind_address", "bind_addr", bind)
        self._advertise_address(bind)
        self._family_addresses()
        if self._server:
            self._set("node.rpc_port", "ports.server", self._port("server", 8300))
        self._set("node.dns_port", "ports.dns", self._port("dns", 8600))
        self._set_listen_addresses("dns", "addresses.dns" if parsed.is_set("addresses.dns") else "client_addr")
        self._http()
        self._set("node.grpc_port", "ports.grpc", self._port("grpc", 0))
        self._xds_addresses("grpc")

    def _xds_addresses(self, name: str) -> None:
        """Set the further addresses of the xDS port ``grpc`` or ``grpc_tls``, and warn of those that stay closed."""
        parsed = self._parsed
        key = f"addresses.{name}" if parsed.is_set(f"addresses.{name}") else "client_addr"
        if not self._port(name, 0):
            return
        try:
            addresses = resolve(parsed.text(key, "127.0.0.1"), self._host.interfaces)
        except BadAddress as error:
            self._warnings.append(f"{key}: {error}; xDS is served only on 127.0.0.1")
            return
        if more := [address for address in addresses if address != "127.0.0.1"]:
            self._set(f"node.{name}_more_addresses", key, more)
        is_safe = self._host.trusts_network or (name == "grpc_tls" and parsed.denies_by_default())
        if not is_safe and (closed := [address for address in more if not is_loopback(address)]):
            self._warnings.append(
                f"ports.{name}: xDS sends private keys, so it is served only on loopback, and not on "
                f"{', '.join(closed)}. For an Envoy in a container or on another host, use ports.grpc_tls with a "
                f"certificate and ACLs that deny by default; or, {ADVICE}"
            )

    def _advertise_address(self, bind: str) -> None:
        """Set the main address. Unlike in Consul, it defaults to the ``advertise_addr_ipv…`` of ``bind``'s family."""
        ipv4 = "advertise_addr_ipv4"
        ipv6 = "advertise_addr_ipv6"
        of_bind_family = ipv6 if ":" in bind else ipv4
        defaults = (ipv4, ipv6) if bind == "::" else (of_bind_family,)
        key = next(filter(self._parsed.is_set, ("advertise_addr", *defaults)), "")
        if not key and bind in ("0.0.0.0", "::"):
            try:
                address = default_advertise_address(self._host.interfaces)
                self._set("node.advertise_address", "advertise_addr", address)
            except BadAddress as error:
                if not self._parsed.is_set(key := ipv6):
                    self._parsed.add_error("advertise_addr", str(error))
        if key and self._parsed.is_set(key):
            self._set("node.advertise_address", key, self._address(key, ""))

    def _family_addresses(self) -> None:
        """Publish the address of each IP family as a tagged address."""
        for key, tag in _FAMILY_TAGS.items():
            if not (address := self._optional_address(key)):
                continue
            if (":" in address) != tag.endswith("6"):
                self._warnings.append(f"{key} is not an IPv{tag[-1]} address, so it is not published as {tag}")
                continue
            self._set("node.tagged_addresses", key, self._tables["node"].get("tagged_addresses", {}) | {tag: address})

    def _is_local(self) -> bool:
        """Whether every address that the agent listens on or advertises is on loopback."""
        addresses: list[str] = []
        for key, value in self._tables["node"].items():
            if key.endswith("_address"):
                addresses.append(value)
            elif key.endswith("_addresses") and not key.startswith(("tagged_", "grpc_")):
                addresses += value
        return all(map(is_loopback, addresses))

    def _federation(self) -> None:
        if address := self._optional_address("advertise_addr_wan"):
            self._set("node.advertise_address_wan", "advertise_addr_wan", address)
        is_local_dev = self._dev and self._is_local()
        for target, origin, value in read_federation(self._parsed, self._host, is_local_dev=is_local_dev):
            self._set(target, origin, value)

    def _http(self) -> None:
        sockets: list[str] = []
        addresses: list[str] = []
        for item in self._parsed.text("addresses.http").split():
            (sockets if item.startswith("unix://") else addresses).append(item)
        if sockets:
            path = self._host.path(sockets[0].removeprefix("unix://"))
            self._set("node.http_socket", "addresses.http", path)
        if unused := [item for item in sockets if item != sockets[0]]:
            self._warnings.append(
                f"addresses.http: only the first Unix socket is served, and not {', '.join(unused)}"
            )
        if sockets and self._parsed.integer("ports.http") < 0:
            self._warnings.append("ports.http = -1 does not close the Unix socket: remove it from addresses.http")
        port = 0 if sockets and not addresses else self._port("http", 8500)
        self._set("node.http_port", "ports.http", port)
        if not port:
            return
        listen_addresses = self._set_listen_addresses(
            "http", "addresses.http" if addresses else "client_addr", " ".join(addresses)
        )
        if exposed := [address for address in listen_addresses if not is_loopback(address)]:
            self._expose_api(f"plain HTTP at {', '.join(exposed)}, port {port}")

    def _set_listen_addresses(self, protocol: str, key: str, text: str = "") -> list[str]:
        """Set the addresses on which HTTP or DNS is served, and return them."""
        try:
            resolved = resolve(text or self._parsed.text(key, "127.0.0.1"), self._host.interfaces)
        except BadAddress as error:
            self._parsed.add_error(key, str(error))
            return []
        resolved = sorted(dict.fromkeys(resolved), key=lambda address: not is_loopback(address))
        self._set(f"node.{protocol}_address", key, resolved[0])
        if resolved[1:]:
            self._set(f"node.{protocol}_more_addresses", key, resolved[1:])
        return resolved

    def _expose_api(self, description: str, *, verifies_clients: bool = False) -> None:
        """Expose the API to the network, as Consul does with this configuration."""
        self._set("node.api_open_to_network", "client_addr", True)
        if not (verifies_clients or self._parsed.boolean("acl.enabled")):
            self._warnings.append(
                f"the API is exposed to the network without ACLs ({description}): anyone who can reach it "
                "controls the mesh. Set acl.enabled, or set client_addr to 127.0.0.1"
            )

    def _port(self, name: str, default: int) -> int:
        return max(self._parsed.integer(f"ports.{name}", default), 0)  # in Consul, -1 disables a port

    def _client_addresses(self) -> list[str]:
        """Return the addresses in `client_addr`, or an empty list if it is invalid (which is reported elsewhere)."""
        try:
            return resolve(self._parsed.text("client_addr", "127.0.0.1"), self._host.interfaces)
        except BadAddress:
            return []

    def _address(self, key: str, default: str) -> str:
        if not self._parsed.is_set(key):
            return default
        try:
            resolved = resolve(self._parsed.text(key), self._host.interfaces)
        except BadAddress as error:
            self._parsed.add_error(key, str(error))
            return "127.0.0.1"
        if len(resolved) > 1:
            self._parsed.add_error(
                key, f"matches several addresses ({', '.join(resolved)}): specify one, or 0.0.0.0 for all"
            )
        return resolved[0]

    def _optional_address(self, key: str) -> str:
        """Return an additional address to advertise. A file that many hosts share may not match on all of them."""
        if not self._parsed.is_set(key):
            return ""
        try:
            resolved = resolve(self._parsed.text(key), self._host.interfaces)
            if len(resolved) > 1 or resolved[0] in ("0.0.0.0", "::"):
                raise BadAddress(f"must be one address that others can dial, not {', '.join(resolved)}")
        except BadAddress as error:
            self._warnings.append(f"{key}: {error}. It is not used, so this node advertises its main address")
            return ""
        return resolved[0]

    def _auto_encrypt(self) -> bool:
        """Read ``auto_encrypt``; return whether the mesh CA issues the certificate for HTTPS and xDS."""
        parsed = self._parsed
        key = "auto_encrypt.allow_tls" if self._server else "auto_encrypt.tls"
        needs_one = (self._port("https", 0) or self._port("grpc_tls", 0)) and not parsed.tls_key("cert_file")
        if parsed.boolean(key) and (self._server or needs_one):
            self._set("node.auto_encrypt", key, True)
        if self._server or not (needs_one and parsed.boolean(key)):
            return False
        self._set("node.auto_encrypt_names", key, parsed.rows("auto_encrypt.dns_san", "auto_encrypt.ip_san"))
        for name in ("cert_file", "key_file"):
            self._set(f"node.https_{name}", key, "tls/auto-encrypt.pem")
        return True

    def _https(self) -> bool:
        """Read the HTTPS settings; return whether the node CA must issue the certificate."""
        port = self._port("https", 0)
        issued_by_node_ca = not (
            self._auto_encrypt() or self._parsed.tls_key("cert_file") or self._parsed.tls_key("key_file")
        )
        if port and issued_by_node_ca and not self._server:
            self._warnings.append(
                f"HTTPS is not served at port {port}: set tls.https.cert_file and key_file, or auto_encrypt.tls"
            )
            port = 0
        if not port:
            if unused_keys := [key for key in self._parsed.values if key.startswith("tls.https.")]:
                self._parsed.notes.setdefault("HTTPS is not served without ports.https", []).extend(unused_keys)
            return False
        address = self._https_address()
        self._set("node.https_port", "ports.https", port)
        self._set("node.https_address", "addresses.https", address)
        verify_key = self._parsed.tls_key("verify_incoming")
        verifies_clients = self._parsed.boolean(verify_key)
        if not is_loopback(address):
            self._expose_api(f"HTTPS at {address}:{port}", verifies_clients=verifies_clients)
        for name in ("cert_file", "key_file"):
            if source_key := self._parsed.tls_key(name):
                self._set(f"node.https_{name}", source_key, self._path(source_key))
        if verifies_clients:
            if ca_file := self._parsed.tls_key("ca_file") or self._parsed.tls_key("ca_path"):
                self._set("node.https_client_ca_file", ca_file, self._path(ca_file))
            else:
                self._parsed.add_error(verify_key, "needs tls.https.ca_file, the CA that signs client certificates")
        if issued_by_node_ca:
            self._set("node.https_cert_file", "tls.https.cert_file", f"tls/{self._node()}-https.pem")
            self._set("node.https_key_file", "tls.https.key_file", f"tls/{self._node()}-https-key.pem")
        return issued_by_node_ca

    def _certificate_files(self) -> tuple[str, ...]:
        keys = [key for key in self._parsed.values if key.startswith("tls.") and key.endswith(("_file", "_path"))]
        return tuple(filter(None, map(self._path, keys)))

    def _check_tls(self) -> CheckTlsFiles | None:
        """As in Consul, checks use the files of the RPC port."""
        if not self._parsed.boolean("enable_agent_tls_for_checks"):
            return None
        ca_file, ca_path, cert_file, key_file = (
            self._path(self._parsed.tls_key(name, "internal_rpc"))
            for name in ("ca_file", "ca_path", "cert_file", "key_file")
        )
        if not (cert_file and key_file):
            self._warnings.append(
                "enable_agent_tls_for_checks: to present a certificate, set tls.defaults.cert_file and key_file"
            )
            cert_file = ""
        return CheckTlsFiles(ca_file or ca_path, cert_file, key_file)

    def _https_address(self) -> str:
        """Return the one address for HTTPS: of several, the one that most clients can reach."""
        key = "addresses.https" if self._parsed.is_set("addresses.https") else "client_addr"
        try:
            addresses = resolve(self._parsed.text(key, "127.0.0.1"), self._host.interfaces)
        except BadAddress as error:
            self._parsed.add_error(key, str(error))
            return "127.0.0.1"
        address = min(addresses, key=lambda item: (item not in ANY_ADDRESS, is_loopback(item)))
        if len(addresses) > 1:
            self._warnings.append(
                f"HTTPS is served on a single address, {address}: set addresses.https to another, or 0.0.0.0 for all"
            )
        return address

    def _peering_port(self) -> None:
        """As in Consul, a server accepts its peers on the gRPC TLS port. That needs no certificate file."""
        key = "addresses.grpc_tls" if self._parsed.is_set("addresses.grpc_tls") else "client_addr"
        if not (self._server and (port := self._port("grpc_tls", 0))):
            return
        try:
            addresses = resolve(self._parsed.text(key, "127.0.0.1"), self._host.interfaces)
        except BadAddress as error:
            self._warnings.append(f"{key}: {error}; peers must use the RPC port")
            return
        self._set("node.peering_port", "ports.grpc_tls", port)
        self._set("node.peering_address", key, min(addresses, key=is_loopback))

    def _grpc_tls(self) -> None:
        """Read the settings for xDS over TLS. Unlike Consul's servers, Lictor generates no certificate for it."""
        port = self._port("grpc_tls", 0)
        files = {name: self._parsed.tls_key(name, "grpc") for name in ("cert_file", "key_file")}
        if port and (all(files.values()) or "https_cert_file" in self._tables["node"]):
            self._set("node.grpc_tls_port", "ports.grpc_tls", port)
            self._xds_addresses("grpc_tls")
            for name, source_key in files.items():
                if source_key:
                    self._set(f"node.grpc_tls_{name}", source_key, self._path(source_key))
            return
        keys = ("ports.grpc_tls", "tls.grpc.cert_file", "tls.grpc.key_file")
        if "peering_port" in self._tables["node"]:
            reason = "without a certificate, this port serves only peered clusters, and not xDS"
        else:
            reason = "without a port and a certificate, gRPC is served only in plaintext"
        if unused_keys := [key for key in keys if key in self._parsed.values]:
            self._parsed.notes.setdefault(reason, []).extend(unused_keys)

    def _xds_client_certificates(self) -> None:
        """Apply ``verify_incoming`` to xDS, unless ACLs protect it. Most Envoys have a token, but no certificate."""
        parsed = self._parsed
        key = parsed.grpc_verify_key
        has_tls_port = bool(self._tables["node"].get("grpc_tls_port"))
        name = key if key == GRPC_VERIFY_KEY else "tls.defaults.verify_incoming (for gRPC)"
        needs_protection = bool(key) and has_tls_port and not parsed.denies_by_default()
        if needs_protection and self._gives_keys_for_a_token():
            parsed.ignore(
                name,
                "ACLs allow by default, so any local program may get the private key of any service at ports.http "
                "anyway. Set that port to -1, or set acl.default_policy = deny",
            )
        elif needs_protection:
            self._set_xds_client_ca(key)
        elif has_tls_port and (key or parsed.boolean(parsed.tls_key("verify_incoming", "grpc"))):
            parsed.ignore(name, "xDS clients are not asked for a certificate; they authenticate with an ACL token")
        if key == GRPC_VERIFY_KEY:
            self._check_plaintext_xds(has_tls_port=has_tls_port)

    def _gives_keys_for_a_token(self) -> bool:
        """Whether all clients of xDS can get the same keys over plain HTTP, where only ACLs decide."""
        has_plain_api = bool(self._tables["node"].get("http_port"))
        return self._parsed.boolean("acl.enabled") and has_plain_api and not self._host.trusts_network

    def _set_xds_client_ca(self, verify_key: str) -> None:
        parsed = self._parsed
        if ca_key := parsed.tls_key("ca_file", "grpc") or parsed.tls_key("ca_path", "grpc"):
            self._set("node.grpc_tls_client_ca_file", ca_key, self._path(ca_key))
        else:
            parsed.add_error(verify_key, "needs tls.grpc.ca_file, the CA that signs client certificates")

    def _check_plaintext_xds(self, *, has_tls_port: bool) -> None:
        """Up to Consul 1.13, ``ports.grpc`` has TLS. So its users may rely on `GRPC_VERIFY_KEY` there."""
        parsed = self._parsed
        is_open = bool(self._port("grpc", 0))
        if is_open and not parsed.boolean("acl.enabled"):
            parsed.add_error(
                GRPC_VERIFY_KEY,
                "ports.grpc is plaintext, so any local program could get the private key of any service there. Set "
                "it to -1 and use ports.grpc_tls, or enable ACLs with acl.default_policy = deny. To accept the risk, "
                f"set {GRPC_VERIFY_KEY} = false",
            )
        elif is_open and not parsed.denies_by_default():
            parsed.ignore(
                f"{GRPC_VERIFY_KEY} (for ports.grpc)",
                "that port is plaintext, and ACLs allow by default, so any local program may get the private key of "
                "any service there. Set it to -1, and use ports.grpc_tls",
            )
        elif not has_tls_port:
            parsed.ignore(GRPC_VERIFY_KEY, "xDS is not served over TLS")

    # Access, limits, logs

    def _acls(self) -> None:
        parsed = self._parsed
        enabled = self._parsed.boolean("acl.enabled")
        policy = parsed.text("acl.default_policy", "allow")
        if policy == "extend-cache" or policy not in ("allow", "deny"):
            parsed.add_error("acl.default_policy", f"must be allow or deny, not {policy!r}")
        self._set("cluster.acl_enabled", "acl.enabled", enabled)
        if enabled:
            self._set("cluster.acl_default_policy", "acl.default_policy", policy)
        if parsed.text("acl.down_policy") == "deny":
            ttl = format_duration(max(parsed.seconds("acl.token_ttl", "30s"), 1.0))
            self._set("cluster.acl_deny_offline_after", "acl.token_ttl", ttl)
        if self._server and parsed.is_set(key := "acl.tokens.config_file_service_registration"):
            parsed.notes.setdefault("a server registers its own services without a token", []).append(key)
        intention_policy = parsed.text("default_intention_policy", policy if enabled else "allow")
        self._set("cluster.default_intention_policy", "default_intention_policy", intention_policy)

    def _initial_token(self) -> str:
        key = "acl.tokens.initial_management"
        token = self._parsed.text(key)
        if token and not self._parsed.boolean("acl.enabled"):
            return ""  # `classify_keys` warns of it
        if token and not self._server:
            self._parsed.notes.setdefault("the servers create the first token", []).append(key)
            return ""
        is_local = all(map(is_loopback, (self._address("bind_addr", "0.0.0.0"), *self._client_addresses())))
        if token and len(token) < TOKEN_CHARS_MIN and not is_local:
            if self._host.trusts_network:
                self._warnings.append(f"{key} is short enough to be guessed: generate one with uuidgen")
            else:
                self._parsed.add_error(
                    key,
                    f"must have at least {TOKEN_CHARS_MIN} characters if the host is reachable from the network: "
                    f"generate one with uuidgen; or, {ADVICE}",
                )
        return token

    def _size_limits(self) -> None:
        """As in Consul, a transaction may be as large as a value. A lowered limit does not apply to other writes."""
        value_key = "limits.kv_max_value_size"
        txn_key = "limits.txn_max_req_len"
        value_bytes = self._size_limit(value_key)
        txn_bytes = self._size_limit(txn_key)
        if value_bytes:
            self._set("limits.kv_value_bytes_max", value_key, value_bytes)
        txn_bytes_min = value_bytes or Limits().kv_value_bytes_max
        if 0 < txn_bytes < txn_bytes_min:
            self._warnings.append(f"{txn_key} is below {value_key}, so {txn_bytes_min} is used, as in Consul")
        if txn_bytes:
            self._set("limits.txn_bytes_max", txn_key, max(txn_bytes, txn_bytes_min))

    def _size_limit(self, key: str) -> int:
        """Return the nearest limit that Lictor allows; 0 for the default."""
        size = self._parsed.integer(key)
        if size > VALUE_BYTES_MAX:
            self._warnings.append(f"{key} is out of range, so writes are limited to {COMMAND_BYTES_MAX >> 20} MiB")
        elif size <= 0 and key in self._parsed.values:
            self._warnings.append(f"{key} is out of range, so the default is used")
        return min(max(size, 0), VALUE_BYTES_MAX)

    def _log_level(self) -> str:
        level = self._parsed.text("log_level", "info").lower()
        if level not in LOG_LEVELS:
            self._parsed.add_error("log_level", f"must be one of trace, debug, info, warn, error, not {level!r}")
        return LOG_LEVELS.get(level, "info")

    def _autopilot(self) -> dict[str, Any]:
        parsed = self._parsed
        settings = {}
        for name, (field, lowest, highest) in AUTOPILOT_KEYS.items():
            if (key := f"autopilot.{name}") not in parsed.values:
                continue
            is_duration = KEYS[key].kind == "duration"
            value = parsed.seconds(key, "0s") if is_duration else parsed.values[key]
            if lowest <= value <= highest:
                settings[field] = value
            else:
                bounds = f"0s to {highest / 3600:g}h" if is_duration else f"{lowest} to {highest}"
                self._warnings.append(f"{key} must be from {bounds}, so its default is used")
        return settings

    def _entries(self) -> Sequence[Mapping[str, Any]]:
        rows = self._parsed.rows("config_entries.bootstrap")
        if any(not isinstance(row, Mapping) for row in rows):
            self._parsed.add_error("config_entries.bootstrap", "must be a list of tables")
        return [row for row in rows if isinstance(row, Mapping)]
