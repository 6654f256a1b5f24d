"""Reads the configuration of the Consul agent that runs on this host. It changes nothing."""

import os
from collections.abc import Iterator, Mapping
from contextlib import chdir
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from cli.api.client import Api
from cli.commands.agent.command import commands as agent_commands
from cli.commands.agent.consul import config_files, configuration
from cli.commands.agent.watches import parse_watches
from cli.commands.migrate.units import scripts, settings
from cli.commands.migrate.units.discovery import MANUAL_ADVICE, Sidecar, agent_among, consul_programs, sidecars_among
from cli.commands.migrate.units.settings import Config
from cli.errors import CliError
from cli.terminal.agent_flags import list_settings, override_settings
from cli.terminal.flags import parse
from cli.terminal.input.hcl_entry import hcl_to_dict
from node.api.client.tls_settings import TlsSettings
from node.config.consul.agent import ConsulAgent
from node.config.consul.keyring import read_primary_key
from node.config.consul.merge import merge
from node.config.consul.parsed_config import ParsedConfig, classify_keys
from node.config.consul.this_host import this_host
from node.config.consul.translate import translate
from node.config.settings import ANY_ADDRESS
from node.host.directory import DATA_DIR
from node.host.units import Systemd, supervisor_of
from node.host.users import User
from node.migration.consul_files import read_consul_registrations
from node.migration.units.record import Endpoint, Record
from raftstate.model.values.address import host_port
from raftstate.model.values.input_warnings import lenient


@dataclass(frozen=True)
class ConsulHost:
    """Consul's agent and sidecars, and the configuration of the Lictor agent that replaces them."""

    unit: str
    user: User
    directory: Path
    """The agent's working directory."""
    files: dict[str, Path]
    """The configuration files, by the names of their copies."""
    config: Config
    """The files and the flags, merged."""
    flags: Config
    sidecars: tuple[Sidecar, ...]
    for_package: Config
    """The overrides that follow from the files."""
    added: Config = field(default_factory=dict)
    """The overrides that follow from the running clusters."""

    @property
    def overrides(self) -> Config:
        """What differs for Lictor's agent."""
        return merge([self.for_package, self.added])

    def with_overrides(self, overrides: Config) -> ConsulHost:
        """Return the same host with further overrides."""
        return replace(self, added=merge([self.added, overrides]))

    @property
    def parsed(self) -> ParsedConfig:
        """Consul's own values, by their current names."""
        return classify_keys(self.config)

    @property
    def data_dir(self) -> Path:
        """Consul's data directory."""
        return self.directory / self.parsed.text("data_dir")

    @property
    def lictor_config(self) -> Config:
        """The whole configuration of Lictor's agent."""
        return merge([self.config, self.overrides])

    def translated(self) -> ConsulAgent:
        """Return what Lictor's agent makes of it. Raises UserFacingError or NodeError if it would not start."""
        with lenient():
            agent = translate(self.lictor_config, this_host())
        parse_watches(agent)
        return agent

    def warnings(self) -> Iterator[str]:
        """Yield what Lictor's agent does differently. Raises UserFacingError."""
        yield from self.translated().warnings
        if files := self._scripts():
            yield f"checks and watches will run as the user lictor, and may write almost nowhere: {', '.join(files)}"

    def _scripts(self) -> list[str]:
        agent = self.translated()
        with self.user.acting():
            return scripts.files_of(agent, read_consul_registrations(self.data_dir).checks.values())

    def as_reported(self, debug_config: Mapping[str, Any]) -> ConsulHost:
        """Apply what depends on Consul's version: up to 1.11, ``verify_incoming`` overrides its narrower keys."""
        if not debug_config.get("VerifyIncoming"):
            return self
        narrower: Config = {
            key: True for key in ("verify_incoming_https", "verify_incoming_rpc") if key in self.config
        }
        return replace(self, config=self.config | narrower).with_overrides(narrower)

    def https_file(self, name: str) -> str:
        """Return the path of a TLS file of the HTTPS API, such as ``cert_file``; empty if there is none."""
        key = self.parsed.tls_key(name)
        return str(self.directory / self.parsed.text(key)) if key else ""

    def local_api(self) -> Endpoint:
        """Return the API that both agents serve. Raises UserFacingError."""
        node = self.translated().tables["node"]
        if node.get("http_socket"):
            raise CliError(f"the package's units cannot serve the Unix socket in addresses.http. {MANUAL_ADVICE}")
        for scheme in ("http", "https"):
            if port := node.get(f"{scheme}_port"):
                address = ANY_ADDRESS.get(node[f"{scheme}_address"], node[f"{scheme}_address"])
                # The address is this host's own. The two agents' certificates may have different issuers.
                tls = TlsSettings("", "", self.https_file("cert_file"), self.https_file("key_file"), verify=False)
                return Endpoint(f"{scheme}://{host_port(address, port)}", tls if scheme == "https" else TlsSettings())
        raise CliError("this host's Consul agent has no HTTP API that Lictor's would serve too: set ports.http")

    def record(self) -> Record:
        """Return what must be remembered. Raises UserFacingError if Lictor's agent could not replace Consul's."""
        scripts.require_usable(self._scripts(), self.user)
        agent = self.translated()
        ports = (agent.tables["node"].get(f"{scheme}_port") for scheme in ("http", "https"))
        sidecar_units = {sidecar.instance: sidecar.unit for sidecar in self.sidecars}
        return Record(
            agent.node,
            self.unit,
            self.user,
            str(self.data_dir),
            tuple(sorted({str(file.parent) for file in self.files.values()})),
            self.local_api(),
            tuple(filter(None, ports)),
            sidecar_units,
            proxy_ports=tuple(sorted({port for sidecar in self.sidecars for port in sidecar.dependent_ports})),
        )


def api_of(endpoint: Endpoint, token: str) -> Api:
    """Return a client of an agent's API."""
    return Api(endpoint.address, token=token, tls=endpoint.tls, unreachable_advice="Check that the agent is running")


def require_package() -> None:
    """Raise CliError unless this is root, on a host with systemd and the package."""
    if os.geteuid() != 0:
        raise CliError("only root can replace Consul's units: run this with sudo")
    if not isinstance(supervisor_of(DATA_DIR), Systemd):
        raise CliError(f"this needs systemd and Lictor's package. {MANUAL_ADVICE}")


def find_consul() -> ConsulHost | None:
    """Return None if no unit runs Consul's agent. Raises UserFacingError."""
    programs = consul_programs()
    agent = agent_among(programs)
    if agent is None:
        return None
    args = parse(agent_commands["agent"], "agent", agent.arguments[1:])
    if args.boolean("dev"):
        raise CliError(f"{agent.unit} runs a development agent, which has no files: run lictor agent -dev instead")
    with chdir(agent.directory), agent.user.acting(), lenient():
        files = [file.absolute() for file in config_files(args)]
        config = configuration(args)
    host = ConsulHost(
        unit=agent.unit,
        user=agent.user,
        directory=agent.directory,
        files=dict(zip(settings.copy_names(files, args.text("config-format")), files, strict=True)),
        config=config,
        flags=merge([list_settings(args), override_settings(args), *map(hcl_to_dict, args.texts("hcl"))]),
        sidecars=tuple(sidecars_among(programs)),
        for_package=settings.for_package(config, DATA_DIR),
    )
    with host.user.acting():
        key = read_primary_key(host.data_dir)  # Consul ignores `encrypt` once it has a keyring
    if key in ("", config.get("encrypt")):
        return host
    return replace(host, for_package=host.for_package | {"encrypt": key})


def require_consul() -> ConsulHost:
    """Like `find_consul`, but raise CliError if there is none."""
    host = find_consul()
    if host is None:
        raise CliError(f"no systemd unit on this host runs `consul agent`. Start it, if it has one. {MANUAL_ADVICE}")
    return host
