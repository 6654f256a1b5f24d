"""Reports what is wrong with an agent's host as health checks of its node."""

import asyncio
import shutil
from contextlib import suppress
from functools import partial
from pathlib import Path

from node.agent.agent import LocalAgent
from node.agent.host import Host
from node.agent.sync import denied_services_warning
from node.backend.acl.access_control import AccessControl
from node.errors import NodeError
from node.host.directory import HostDirectory
from node.host.dns_forwarding import forwarding_warning
from node.host.process_state.status import NAME_TAKEN
from node.jobs import AgentJob
from node.security.tls.node_warnings import NodeWarnings
from proxy.net.jobs import rounds

FORWARDING_INTERVAL_S = 30.0
WARNING_INTERVAL_S = 2.0
FREE_BYTES_MIN = 1 << 30
_REJOIN = "lictor setup join -rejoin -token-file FILE"


def install(host: Host) -> None:
    """Add the jobs."""
    agent = host.agent
    if agent.access is not None:
        directory = HostDirectory(host.config.host_directory)
        report = partial(_report_token_warnings, agent, agent.access, directory)
        host.lifecycle.add_job(AgentJob.TOKEN_WARNINGS, report)
    if agent.membership is not None:
        host.lifecycle.add_job(AgentJob.NODE_WARNINGS, partial(_report_warnings, agent, agent.membership.warnings))
    host.lifecycle.add_job(AgentJob.DNS_FORWARDING, partial(_report_dns_forwarding, agent, host.node.dns_port))


async def _report_warnings(agent: LocalAgent, node_warnings: NodeWarnings) -> None:
    """Report the node's warnings as health checks, and the agent's conditions, which affect no service."""
    processes = agent.mesh_reports.processes
    for _ in rounds():
        processes.check_descriptors()
        processes.set_condition(NAME_TAKEN, agent.sync.name_problem)
        disk = await asyncio.to_thread(disk_warning, agent.options.node, agent.options.data_dir)
        for name, text in {**node_warnings.warnings(), "disk": disk}.items():
            agent.set_node_warning(name, text, is_measurement=True)
        await asyncio.sleep(WARNING_INTERVAL_S)


async def _report_token_warnings(agent: LocalAgent, access: AccessControl, directory: HostDirectory) -> None:
    """Report the agent's invalid tokens, and the services that ACLs deny, as health checks."""
    for _ in rounds():
        if agent.sync.has_leader:  # without a leader, keep the current warning
            agent.set_node_warning("denied-services", denied_services_warning(agent.sync.denied_services()))
            dns_repair = _dns_token_repair(directory, is_server=agent.options.is_server)
            with suppress(NodeError):
                agent.set_node_warning("acl-token", await access.own_tokens_warning(dns_repair))
        await asyncio.sleep(WARNING_INTERVAL_S)


def _dns_token_repair(directory: HostDirectory, *, is_server: bool) -> str:
    """Return how a host that ``lictor setup`` manages gets a new DNS token; empty for any other host."""
    if not directory.is_set_up():
        return ""
    if is_server:
        return "to replace it: lictor setup server"
    return "to replace it, join with a new join token, and add the services again: " + _REJOIN


async def _report_dns_forwarding(agent: LocalAgent, dns_port: int) -> None:
    """Report a problem that two tests in a row have found. One alone may meet a restart of the resolver."""
    previous = ""
    for _ in rounds():
        await asyncio.sleep(FORWARDING_INTERVAL_S)
        warning = await forwarding_warning(dns_port)
        agent.set_node_warning("dns-forwarding", warning if previous else "")
        previous = warning


def disk_warning(node: str, directory: Path) -> str:
    """Return a warning if the node's disk is almost full, or ""."""
    try:
        free = shutil.disk_usage(directory).free
    except OSError:
        return ""  # the directory is being created, or removed with its node
    if free >= FREE_BYTES_MIN:
        return ""
    return (
        f"the disk of {node} has {free >> 20} MiB left for {directory}: a server stops when its disk is full; free "
        "some space"
    )
