"""Translation of Consul's agent configuration into Lictor's terms. Pure.

Consul's reference, "Agent configuration", defines the keys. `node.consul_config.keys` lists how each is handled.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from node.config import SERVER, is_loopback, name_problem
from node.consul_config.addresses import BadAddress, own_address, resolve
from node.consul_config.agent import ConsulAgent
from node.consul_config.definitions import checks_of, replaced, services_of
from node.consul_config.host import Interfaces
from node.consul_config.joining import addresses_in, joining_of
from node.consul_config.keys import KEYS
from node.consul_config.reading import Reading, read
from node.errors import ConfigErrors
from node.host.log_files import LogFile

DEV = {"server": True, "bind_addr": "127.0.0.1", "ports": {"grpc": 8502}}
"""The defaults of ``-dev``, as in Consul."""
LOG_LEVELS = {
    "trace": "debug", "debug": "debug", "info": "info", "warn": "warning", "warning": "warning", "err": "error",
    "error": "error",
}  # fmt: skip
TOKEN_CHARS_MIN = 32
COMMAND_OVERHEAD_BYTES = 64 * 1024
"""Space reserved for a Raft command's overhead, on top of the largest value."""
_UNBOUNDED = {"limits.http_max_conns_per_client": 1_000_000}
"""Keys for which 0 or -1 means no limit, and their maximum in Lictor."""
_AUTOPILOT = {
    "cleanup_dead_servers": "CleanupDeadServers",
    "max_trailing_logs": "MaxTrailingLogs",
    "min_quorum": "MinQuorum",
}
_TOKENS = ("default", "agent", "agent_recovery", "replication", "config_file_service_registration", "dns")


@dataclass(frozen=True)
class Host:
    """The facts about the host that a translation needs."""

    name: str
    interfaces: Interfaces
    directory: str = "/"
    """The agent's working directory, from which relative paths are resolved."""


class Refused(ConfigErrors):
    """The configuration has invalid or unsupported keys."""

    def __init__(self, source: str, problems: list[str], reading: Reading) -> None:
        super().__init__(source, problems)
        self.warnings = reading.warnings
        self.notes = reading.notes
        """The keys that Lictor does not need, grouped by reason."""


def translate(config: Mapping[str, Any], host: Host, *, dev: bool = False, complete: bool = True) -> ConsulAgent:
    """Translate a merged configuration. Raises Refused with all of its errors.

    ``complete``: whether the configuration is final, with no flags still to be added.
    """
    reading = read(config)
    agent = _Translation(reading, host, dev=dev, complete=complete).agent()
    if reading.problems:
        problems = list(dict.fromkeys(reading.problems))  # one address may serve several ports
        raise Refused("the configuration", problems, reading)
    return agent


class _Translation:
    """One translation: each method reads the keys of one topic."""

    def __init__(self, reading: Reading, host: Host, *, dev: bool, complete: bool) -> None:
        self._read, self._host, self._dev, self._complete = reading, host, dev, complete
        self._server = reading.boolean("server")
        self._warnings = reading.warnings
        self._origins: dict[str, str] = {}
        self._tables: dict[str, dict[str, Any]] = {"cluster": {}, "dns": {}, "limits": {}, "liveness": {}, "node": {}}

    def agent(self) -> ConsulAgent:
        read = self._read
        self._copy()
        self._set("cluster.dns_domain", "domain", read.text("domain", "consul").rstrip("."))
        if read.given("connect.ca_config.cluster_id"):
            domain = f"{read.text('connect.ca_config.cluster_id')}.consul"
            self._set("cluster.trust_domain", "connect.ca_config.cluster_id", domain)
        self._set("cluster.log_level", "log_level", self._log_level())
        self._set("node.role", "server", SERVER if self._server else "client")
        if read.given("recursors"):
            self._set("dns.recursors", "recursors", addresses_in(read, "recursors", self._host.interfaces))
        self._addresses()
        own_certificate = self._https()
        self._grpc_tls()
        self._access()
        self._sizes()
        if not read.given("data_dir") and not self._dev:
            read.fault("data_dir", "is missing: set it to the directory for this agent's data")
        if read.text("primary_datacenter", self._datacenter) != self._datacenter:
            read.fault("primary_datacenter", "there is one datacenter: run a cluster for each")
        joining = joining_of(read, self._host.interfaces, dev=self._dev, complete=self._complete)
        if not joining.secret and not joining.addresses and not joining.founders:
            self._warnings.append("this agent has no way to find its cluster: set encrypt and retry_join")
        services, checks = tuple(services_of(read)), tuple(checks_of(read))
        self._warnings += replaced(services, checks)
        return ConsulAgent(
            node=self._node(),
            server=self._server,
            dev=self._dev,
            data_dir=self._path("data_dir"),
            tables=self._tables,
            origins=self._origins,
            joining=joining,
            log=self._log_file(),
            initial_token=self._initial_token(),
            tokens={kind: read.text(f"acl.tokens.{kind}") for kind in _TOKENS if read.given(f"acl.tokens.{kind}")},
            services=services,
            checks=checks,
            local_scripts=read.boolean("enable_local_script_checks"),
            entries=tuple(self._entries()),
            autopilot={
                field: read.values[f"autopilot.{key}"]
                for key, field in _AUTOPILOT.items()
                if f"autopilot.{key}" in read.values
            },
            own_https_certificate=own_certificate,
            node_id=self._node_id(),
            pid_file=self._path("pid_file"),
            watches=tuple(read.rows("watches")),
            auto_reload=read.boolean("auto_reload_config"),
            notes=read.notes,
            warnings=tuple(self._warnings),
        )

    def _set(self, target: str, origin: str, value: Any) -> None:
        table, _, key = target.partition(".")
        self._tables[table][key] = value
        self._origins[target] = origin

    def _copy(self) -> None:
        for name, value in self._read.values.items():
            if KEYS[name].fate == "copied" and value not in ("", [], {}):
                self._set(KEYS[name].text, name, _UNBOUNDED[name] if name in _UNBOUNDED and value <= 0 else value)

    @property
    def _datacenter(self) -> str:
        return self._read.text("datacenter", "dc1")

    def _node(self) -> str:
        name = self._read.text("node_name", self._host.name)
        if problem := name_problem(name):
            self._read.fault("node_name", f"{name!r} {problem}: set a name with -node")
        return name

    def _node_id(self) -> str:
        text = self._read.text("node_id").lower()
        if text and not re.fullmatch(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", text):
            self._read.fault("node_id", f"must be a UUID, not {text!r}")
        return text

    def _path(self, key: str) -> str:
        text = self._read.text(key)
        return os.path.join(self._host.directory, text) if text else ""

    # Addresses and ports

    def _addresses(self) -> None:
        read = self._read
        bind = self._address("bind_addr", "0.0.0.0")
        self._set("node.bind_address", "bind_addr", bind)
        advertise = next((key for key in ("advertise_addr", "advertise_addr_ipv4", "advertise_addr_ipv6")
                          if read.given(key)), "")  # fmt: skip
        if advertise:
            self._set("node.advertise_address", advertise, self._address(advertise, ""))
        elif bind in ("0.0.0.0", "::"):
            try:
                self._set("node.advertise_address", "advertise_addr", own_address(self._host.interfaces))
            except BadAddress as error:
                read.fault("advertise_addr", str(error))
        if self._server:
            self._set("node.rpc_port", "ports.server", self._port("server", 8300))
        self._set("node.dns_port", "ports.dns", self._port("dns", 8600))
        self._serve("dns", "addresses.dns" if read.given("addresses.dns") else "client_addr")
        self._http()
        self._set("node.grpc_port", "ports.grpc", self._port("grpc", 0))
        if read.given("addresses.grpc") and not is_loopback(self._address("addresses.grpc", "127.0.0.1")):
            read.fault("addresses.grpc", "private keys are sent unencrypted on this address: keep 127.0.0.1")

    def _http(self) -> None:
        sockets: list[str] = []
        addresses: list[str] = []
        for item in self._read.text("addresses.http").split():
            (sockets if item.startswith("unix://") else addresses).append(item)
        if sockets:
            path = os.path.join(self._host.directory, sockets[0].removeprefix("unix://"))
            self._set("node.http_socket", "addresses.http", path)
        port = 0 if sockets and not addresses else self._port("http", 8500)
        self._set("node.http_port", "ports.http", port)
        if not port:
            return
        found = self._serve("http", "addresses.http" if addresses else "client_addr", " ".join(addresses))
        if network := [address for address in found if not is_loopback(address)]:
            self._open(f"plain HTTP at {', '.join(network)}, port {port}")

    def _serve(self, what: str, key: str, text: str = "") -> list[str]:
        """Set the addresses on which HTTP or DNS is served, and return them."""
        try:
            found = resolve(text or self._read.text(key, "127.0.0.1"), self._host.interfaces)
        except BadAddress as error:
            self._read.fault(key, str(error))
            return []
        found = sorted(dict.fromkeys(found), key=lambda address: not is_loopback(address))
        self._set(f"node.{what}_address", key, found[0])
        if found[1:]:
            self._set(f"node.{what}_more_addresses", key, found[1:])
        return found

    def _open(self, what: str) -> None:
        """Expose the API to the network, as Consul does with this configuration."""
        self._set("node.api_open_to_network", "client_addr", True)
        if not self._read.boolean("acl.enabled"):
            self._warnings.append(
                f"the API is exposed to the network without ACLs ({what}): anyone who can reach it controls the "
                "mesh. Set acl.enabled, or set client_addr to 127.0.0.1"
            )

    def _port(self, name: str, default: int) -> int:
        return max(self._read.integer(f"ports.{name}", default), 0)  # in Consul, -1 disables a port

    def _clients(self) -> list[str]:
        """Return the addresses in `client_addr`; none if it is invalid, which is reported elsewhere."""
        try:
            return resolve(self._read.text("client_addr", "127.0.0.1"), self._host.interfaces)
        except BadAddress:
            return []

    def _address(self, key: str, default: str) -> str:
        if not self._read.given(key):
            return default
        try:
            found = resolve(self._read.text(key), self._host.interfaces)
        except BadAddress as error:
            self._read.fault(key, str(error))
            return "127.0.0.1"
        if len(found) > 1:
            self._read.fault(key, f"matches several addresses ({', '.join(found)}): specify one, or 0.0.0.0 for all")
        return found[0]

    def _https(self) -> bool:
        """Read the HTTPS settings; return whether the node CA must issue the certificate."""
        port = self._port("https", 0)
        own_certificate = not self._tls("cert_file") and not self._tls("key_file")
        if port and own_certificate and not self._server:
            self._warnings.append(
                f"HTTPS is not served at port {port}: set tls.https.cert_file and tls.https.key_file"
            )
            port = 0
        if not port:
            unused = [key for key in self._read.values if key.startswith(("tls.defaults.", "tls.https."))]
            if unused and not self._port("grpc_tls", 0):
                reason = "nodes always use mutual TLS, with certificates that they get when they join"
                self._read.notes.setdefault(reason, []).extend(unused)
            return False
        own = self._read.given("addresses.https")
        if not own and len(self._clients()) > 1:
            self._read.fault("addresses.https", "is missing: HTTPS needs a single address")
            return False
        address = self._address("addresses.https" if own else "client_addr", "127.0.0.1")
        self._set("node.https_port", "ports.https", port)
        self._set("node.https_address", "addresses.https", address)
        if not is_loopback(address):
            self._open(f"HTTPS at {address}:{port}")
        for name in ("cert_file", "key_file"):
            if found := self._tls(name):
                self._set(f"node.https_{name}", found, self._path(found))
        verify = self._tls("verify_incoming")
        if verify and self._read.boolean(verify):
            if ca_file := self._tls("ca_file"):
                self._set("node.https_client_ca_file", ca_file, self._path(ca_file))
            else:
                self._read.fault(verify, "needs tls.https.ca_file, the CA that signs client certificates")
        if own_certificate:
            self._set("node.https_cert_file", "tls.https.cert_file", f"tls/{self._node()}-https.pem")
            self._set("node.https_key_file", "tls.https.key_file", f"tls/{self._node()}-https-key.pem")
        return own_certificate

    def _grpc_tls(self) -> None:
        """Read the settings for xDS over TLS. It needs a certificate, which Consul's servers would generate."""
        port = self._port("grpc_tls", 0)
        files = {name: self._tls(name, "grpc") for name in ("cert_file", "key_file")}
        if port and (all(files.values()) or "https_cert_file" in self._tables["node"]):
            self._set("node.grpc_tls_port", "ports.grpc_tls", port)
            for name, found in files.items():
                if found:
                    self._set(f"node.grpc_tls_{name}", found, self._path(found))
            return
        keys = ("ports.grpc_tls", "tls.grpc.cert_file", "tls.grpc.key_file")
        if unused := [key for key in keys if key in self._read.values]:
            reason = "without a port and a certificate, gRPC is served in plaintext on loopback"
            self._read.notes.setdefault(reason, []).extend(unused)

    def _tls(self, name: str, what: str = "https") -> str:
        """Return the key that configures this setting for HTTPS or gRPC; empty if none does."""
        keys = (f"tls.{table}.{name}" for table in (what, "defaults"))
        return next((key for key in keys if key in self._read.values), "")

    # Access, limits, logs

    def _access(self) -> None:
        read, enabled = self._read, self._read.boolean("acl.enabled")
        policy = read.text("acl.default_policy", "allow")
        if policy == "extend-cache" or policy not in ("allow", "deny"):
            read.fault("acl.default_policy", f"must be allow or deny, not {policy!r}")
        self._set("cluster.acl_enabled", "acl.enabled", enabled)
        if enabled:
            self._set("cluster.acl_default_policy", "acl.default_policy", policy)
        calls = read.text("default_intention_policy", policy if enabled else "allow")
        self._set("cluster.default_intention_policy", "default_intention_policy", calls)

    def _initial_token(self) -> str:
        key = "acl.tokens.initial_management"
        token = self._read.text(key)
        if token and not self._read.boolean("acl.enabled"):
            return ""  # `ignored_settings` warns of it
        if token and not self._server:
            self._read.notes.setdefault("the servers create the first token", []).append(key)
            return ""
        local = all(map(is_loopback, (self._address("bind_addr", "0.0.0.0"), *self._clients())))
        if token and len(token) < TOKEN_CHARS_MIN and not local:
            self._read.fault(
                key,
                f"must have at least {TOKEN_CHARS_MIN} characters if the host is reachable from the network: "
                "generate one with uuidgen",
            )
        return token

    def _sizes(self) -> None:
        for key in ("limits.kv_max_value_size", "limits.txn_max_req_len"):
            if self._read.integer(key):
                largest = max(self._read.integer(key) + COMMAND_OVERHEAD_BYTES,
                              self._tables["limits"].get("command_bytes_max", 0))  # fmt: skip
                self._set("limits.command_bytes_max", key, largest)

    def _log_level(self) -> str:
        level = self._read.text("log_level", "info").lower()
        if level not in LOG_LEVELS:
            self._read.fault("log_level", f"must be one of trace, debug, info, warn, error, not {level!r}")
        return LOG_LEVELS.get(level, "info")

    def _log_file(self) -> LogFile:
        read = self._read
        return LogFile(
            path=self._path("log_file"),
            json=read.boolean("log_json"),
            rotate_bytes=read.integer("log_rotate_bytes"),
            rotate_after_s=read.seconds("log_rotate_duration", "24h"),
            files_max=read.integer("log_rotate_max_files"),
            syslog_facility=read.text("syslog_facility", "LOCAL0") if read.boolean("enable_syslog") else "",
        )

    def _entries(self) -> Sequence[Mapping[str, Any]]:
        rows = self._read.rows("config_entries.bootstrap")
        if any(not isinstance(row, Mapping) for row in rows):
            self._read.fault("config_entries.bootstrap", "must be a list of tables")
        return [row for row in rows if isinstance(row, Mapping)]
