"""A Consul agent configuration, translated into Lictor's terms.

A change to a field needs a restart unless it has a marker that says otherwise; see `node.config.restarts`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any

import msgspec

from node.config.consul.definitions import ConfiguredCheck, ConfiguredService
from node.config.definitions.services_and_checks import CheckDefinition, sidecar_of
from node.config.reader import Setting
from node.config.resolve import Rank, Source, flattened
from node.config.settings import LIVE_FILE, RELOADS

ORIGIN = "flags or Consul's files"
DEFAULT_ORIGIN = "as Consul would set it"
DERIVED = RELOADS
"""Marks a field that follows from other fields or from the settings. A reload reports those instead."""
USED_TO_JOIN = RELOADS
"""Marks a field that each join reads again, and that means nothing to a host which has joined."""


class RpcTls(msgspec.Struct, frozen=True):
    """The TLS settings of Consul's RPC port, with which hosts prove their role when they join."""

    ca: Annotated[str, Setting(consul="tls.internal_rpc.ca_file"), LIVE_FILE]
    """A file or a directory; empty on a server that only presents its certificate."""
    cert_file: Annotated[str, Setting(consul="tls.internal_rpc.cert_file"), LIVE_FILE]
    key_file: Annotated[str, Setting(consul="tls.internal_rpc.key_file"), LIVE_FILE]
    server_name: Annotated[str, DERIVED]
    verify_server_hostname: Annotated[bool, Setting(consul="tls.internal_rpc.verify_server_hostname")]


class CheckTlsFiles(msgspec.Struct, frozen=True):
    """The files that ``enable_agent_tls_for_checks`` gives to the agent's own checks. Each may be empty."""

    ca: str
    """A file or a directory."""
    cert_file: str
    key_file: str


@dataclass(frozen=True)
class Joining:
    """How an agent discovers the other agents."""

    addresses: Annotated[tuple[str, ...], DERIVED] = field(default=(), repr=False)
    """``HOST`` or ``HOST:PORT`` of other agents' join ports, and auto-join entries, which may contain secrets."""
    port: Annotated[int, Setting(consul="ports.serf_lan")] = 8301
    """This agent's join port, Consul's ``serf_lan``; 0 disables it."""
    secret: Annotated[str, Setting(consul="encrypt")] = ""
    """The ``encrypt`` key, with which hosts authenticate each other."""
    keyless: Annotated[bool, DERIVED] = False
    """Whether this agent joins or accepts joins without any proof. Only clients can join this way, and only a
    ``-dev`` server. All addresses of both must be on loopback."""
    tls: Annotated[RpcTls | None, DERIVED] = None
    """Set if the certificates identify the servers, so that a new cluster's keys do not derive from ``encrypt``."""
    tls_files: RpcTls | None = None
    """Set whenever the agent has such files. It presents its certificate to servers that may ask for one."""
    verifies_incoming: Annotated[bool, Setting(consul="tls.internal_rpc.verify_incoming")] = False
    verifies_clients: Annotated[bool, Setting(consul="tls.internal_rpc.verify_incoming")] = False
    """See `JoinPolicy` for these two."""
    verifies_server: Annotated[bool, USED_TO_JOIN] = False
    """Whether this client agent joins only a server that proves a certificate from the CA of `tls_files`."""
    auto_encrypt: bool = False
    trusts_network: bool = False
    bootstrap_expect: int = 0
    """The number of servers that bootstrap the cluster; 0 if this agent joins a running one."""
    token_file: Annotated[str, USED_TO_JOIN] = ""
    """The file with a join token, which takes the place of ``encrypt`` for this agent's own join."""
    server_port: Annotated[int, Setting(consul="ports.server")] = 8300
    """The servers' RPC port, at which a join token is presented."""


@dataclass(frozen=True, kw_only=True)
class Definitions:
    """What a configuration has besides settings: the objects that the agent registers, writes or runs."""

    data_dir: Annotated[str, LIVE_FILE] = ""
    primary_datacenter: Annotated[str, DERIVED] = ""
    log_level: Annotated[str, RELOADS] = ""
    """As the operator has spelled it, for ``/v1/agent/self``."""
    bootstraps_alone: Annotated[bool, DERIVED] = False
    initial_token: Annotated[str, RELOADS] = field(default="", repr=False)
    tokens: Annotated[Mapping[str, str], RELOADS] = field(default_factory=dict, repr=False)
    """The agent's own tokens, by kind."""
    persists_tokens: Annotated[bool, RELOADS] = False
    """Whether a Consul agent with this configuration saves the tokens that are set through its API."""
    services: Annotated[tuple[ConfiguredService, ...], RELOADS] = ()
    checks: Annotated[tuple[ConfiguredCheck, ...], RELOADS] = ()
    local_scripts: Annotated[bool, RELOADS] = False
    """Whether configured checks may run commands, even if checks registered through the API may not."""
    check_tls: Annotated[CheckTlsFiles | None, RELOADS] = None
    entries: Annotated[tuple[Mapping[str, Any], ...], RELOADS] = ()
    """The configuration entries to create if the cluster lacks them."""
    autopilot: Mapping[str, Any] = field(default_factory=dict)
    """The initial autopilot settings of a new cluster, as the fields of `AutopilotConfig`."""
    vault: Annotated[Mapping[str, Any], Setting(consul="connect.ca_config"), LIVE_FILE] = field(
        default_factory=dict, repr=False
    )
    """The initial settings of the Vault that signs the mesh's root, as `VaultSettings`; empty for none."""
    pid_file: Annotated[str, LIVE_FILE] = ""
    watches: Annotated[tuple[Mapping[str, Any], ...], RELOADS] = ()
    """The watch definitions, unparsed: programs to run when something changes."""
    auto_reload: Annotated[bool, Setting(consul="auto_reload_config")] = False
    """Whether to reload automatically when the files change."""
    certificate_files: Annotated[tuple[str, ...], DERIVED] = ()
    """The certificates, keys and CAs that the ``tls`` table names. A CA may be a directory."""
    notes: Annotated[Mapping[str, Sequence[str]], DERIVED] = field(default_factory=dict)
    """The keys that Lictor does not need, grouped by reason."""
    warnings: Annotated[tuple[str, ...], DERIVED] = ()

    def scripts(self) -> frozenset[tuple[str, ...]]:
        """Return the commands that configured checks may run."""
        return frozenset(check.args for check in self.script_checks()) if self.local_scripts else frozenset()

    def script_checks(self) -> list[CheckDefinition]:
        """Return the checks that run a command, including those within services and sidecars."""
        services = [item.definition for item in self.services]
        sidecars = [sidecar for service in services if (sidecar := sidecar_of(service, 0, "")) is not None]
        checks = [item.definition for item in self.checks]
        checks += [check for service in (*services, *sidecars) for check in service.all_checks()]
        return [check for check in checks if check.args]


@dataclass(frozen=True, kw_only=True)
class ConsulAgent(Definitions):
    """The translated configuration of one agent."""

    node: Annotated[str, Setting(consul="node_name")]
    server: Annotated[bool, DERIVED]
    dev: bool
    tables: Annotated[Mapping[str, Mapping[str, Any]], DERIVED] = field(repr=False)
    """The tables of ``cluster.toml``, where ``node`` is this node's section."""
    origins: Annotated[Mapping[str, str], DERIVED]
    """Maps each ``cluster.toml`` key to the Consul key that it comes from."""
    given: Annotated[frozenset[str], DERIVED]
    """The Consul keys that the operator has set."""
    joining: Joining
    own_https_certificate: Annotated[bool, DERIVED] = False
    """Whether the node CA issues the certificate of the HTTPS API."""
    node_id: str = ""

    def sources(self) -> tuple[Source, Source]:
        """Return the values that follow from Consul's defaults, and those that the operator has chosen."""
        values = flattened(self.tables)
        chosen = {key: value for key, value in values.items() if self.origins[key] in self.given}
        return (
            Source(Rank.DEFAULT, DEFAULT_ORIGIN, values, self.origins),
            Source(Rank.CHOSEN, ORIGIN, chosen, self.origins),
        )
