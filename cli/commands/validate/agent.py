"""Finds everything in a Consul agent's configuration that would stop the agent, or that it would do differently."""

import asyncio
import os
import tempfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from cli.commands.agent.consul import config_messages
from cli.commands.agent.watches import parse_watches
from cli.errors import UserFacingError
from cli.terminal.input.files import parse_object
from node.config.consul.agent import ConsulAgent
from node.config.consul.merge import merge
from node.config.consul.this_host import this_host
from node.config.consul.translate import InvalidConsulConfig, translate
from node.config.definitions.services_and_checks import SCRIPTS_DISABLED
from node.config.settings import name_problem
from node.config.state_ownership import reject_consul_directory
from node.errors import ConfigErrors, NodeError
from node.host.directory import HostDirectory
from node.host.installation import envoy_install_command, xds_available
from node.host.temporary import temporary_directory
from node.processes.startup.consul_start import ConsulStart
from node.processes.startup.join_certificates import usable_certificates
from node.security.tls.https import check_https_files
from raftstate.model.values.input_warnings import lenient, warn
lazy from cli.commands.validate.entries import rejected_entries


def agent_config_problems(
    texts: Mapping[str, str], check_entry: Callable[[dict[str, Any]], object], report: Callable[[str], None]
) -> list[str]:
    """Return the problems of these files, and ``report`` the notes and warnings. No problem hides another."""
    problems: list[str] = []
    parts: list[dict[str, Any]] = []
    with lenient():  # as the agent reads its files
        for path, text in texts.items():
            try:
                parts.append(parse_object(text, path, "a configuration", may_be_empty=True))
            except UserFacingError as error:
                problems.append(str(error))
        try:
            agent = translate(merge(parts), this_host(), complete=False)  # flags may supply the rest
        except InvalidConsulConfig as error:
            agent = error.agent
            problems += error.problems
    for line in config_messages(agent.notes, (*agent.warnings, *_host_warnings(agent))):
        report(line)
    reported = {problem.partition(":")[0] for problem in problems}
    checks: list[tuple[str, Callable[[], object]]] = [
        ("", partial(_check_cluster_file, agent)),
        ("", partial(usable_certificates, agent, warn)),
        ("", partial(parse_watches, agent)),
    ]
    entries = {f"config_entries.bootstrap[{number}]": entry for number, entry in enumerate(agent.entries)}
    checks += [(f"{label}: ", partial(check_entry, dict(entry))) for label, entry in entries.items()]
    for prefix, check in checks:
        try:
            check()
        except ConfigErrors as error:
            problems += [problem for problem in error.problems if problem.partition(":")[0] not in reported]
        except (UserFacingError, NodeError) as error:
            problems.append(f"{prefix}{error}")
            entries.pop(prefix.removesuffix(": "), None)
    if entries:
        datacenter = agent.tables["cluster"].get("datacenter", "dc1")
        for line in config_messages({}, asyncio.run(rejected_entries(datacenter, entries))):
            report(line)
    return problems


def _check_cluster_file(agent: ConsulAgent) -> None:
    """Generate and load ``cluster.toml``, as the agent does. Raises NodeError."""
    if name_problem(agent.node):  # which is already reported
        agent = replace(agent, node="node")
    with tempfile.TemporaryDirectory(prefix="lictor-validate-", dir=temporary_directory()) as directory:
        check_https_files(ConsulStart(agent, Path(directory)).write(agent))


def _host_warnings(agent: ConsulAgent) -> Iterator[str]:
    """Yield the problems that depend on this host or on flags, and so may not apply where the agent runs."""
    node = agent.tables["node"]
    if agent.server and agent.data_dir and not os.path.exists(HostDirectory(Path(agent.data_dir)).config):
        try:
            reject_consul_directory(Path(agent.data_dir), agent.node)
        except (NodeError, OSError) as error:
            yield f"data_dir: this server would not start: {error}"
    if (node.get("grpc_port") or node.get("grpc_tls_port")) and not xds_available():
        yield f"ports.grpc: xDS is not served, because Envoy support is not installed. Run: {envoy_install_command()}"
    scripts = [check.check_id or check.name for check in agent.script_checks()]
    if scripts and not (agent.local_scripts or node.get("enable_script_checks")):
        yield f"{', '.join(scripts)} would be rejected. {SCRIPTS_DISABLED}"
