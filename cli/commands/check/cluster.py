"""Cluster checks. Each function evaluates one HTTP API response and does no I/O.

They count and measure. Causes and remedies come from the diagnosis; see `cli.commands.check.diagnosis`.
"""

import datetime
from collections.abc import Collection, Iterator, Sequence
from typing import TYPE_CHECKING

from cli.api.member_versions import UNKNOWN, by_version, mixed_versions
from cli.commands.check.diagnosis import SEE_STATUS
from cli.commands.check.finding import FAILED, OK, WARNING, Finding, pluralize, within_limits
from cli.commands.observe.overview import unreported_nodes
from cli.terminal.output import name_list
from raftstate.model.rows.catalog import NODE_WARNING
from raftstate.model.rows.new_defaults import undecided
from raftstate.model.values.address import host_port, partition_address
lazy from node.api.client.results import (
    AgentSelf,
    AutopilotHealth,
    CatalogServiceRow,
    Check,
    MemberRow,
    MeshTraffic,
    PortProbe,
    Roots,
)
lazy from node.api.client.subjects.config import Entry

if TYPE_CHECKING:
    from cli.commands.observe.overview import Status


UNKNOWN_STATUS = 0
ALIVE = 1
ROOT_EXPIRY_WARNING = datetime.timedelta(days=60)


def agent(agent_self: AgentSelf, installed: str) -> Finding:
    """Evaluate ``/v1/agent/self``. ``installed``: the version of this command."""
    config = agent_self["DebugConfig"]
    text = f"the agent of {config['NodeName']} responds and runs version {config['LictorVersion']}"
    if config["LictorVersion"] != installed:
        return Finding(
            "agent", WARNING, f"{text}, but this command is version {installed}", "restart the agent after an upgrade"
        )
    return Finding("agent", OK, text)


def replaced_servers(instances: Sequence[CatalogServiceRow], voters: Collection[str]) -> set[str]:
    """Return the servers that ``/v1/catalog/service/consul`` lists, but ``/v1/status/peers`` does not."""
    return {row["Node"] for row in instances if host_port(row["Address"], row["ServicePort"]) not in voters}


def members(rows: Sequence[MemberRow], replaced: Collection[str] = ()) -> Iterator[Finding]:
    """Evaluate ``/v1/agent/members``: the agents and their versions."""
    unknown = [row["Name"] for row in rows if row["Status"] == UNKNOWN_STATUS]
    down = [row["Name"] for row in rows if row["Status"] not in (ALIVE, UNKNOWN_STATUS)]
    missing = [name for name in down if name not in replaced]
    if missing:
        yield Finding("agents", FAILED, f"{len(missing)} of {len(rows)} agents are missing: {name_list(missing)}")
    elif down:
        text = f"these servers are down, and no longer vote: {name_list(down)}"
        yield Finding("agents", WARNING, text)
    elif not unknown:
        yield Finding("agents", OK, f"{pluralize(len(rows), 'agent')}, all alive")
    if unknown:
        yield Finding("agents", WARNING, f"without a leader, these agents' state is unknown: {name_list(unknown)}")
    else:
        yield _versions(rows)


def _versions(rows: Sequence[MemberRow]) -> Finding:
    if warning := mixed_versions(rows):
        return Finding("versions", WARNING, warning, "finish the upgrade, servers first: lictor upgrade -help")
    version = next(iter(by_version(rows)), UNKNOWN)
    if version == UNKNOWN:
        return Finding("versions", WARNING, "no agent reports its version")
    return Finding("versions", OK, f"all agents run {version}")


def warnings(checks: Sequence[Check]) -> Iterator[Finding]:
    """Evaluate ``/v1/health/state/warning``: agents' warnings about their clocks, certificates and disks."""
    node_warnings = [row for row in checks if row["CheckID"].startswith(NODE_WARNING)]
    for row in node_warnings:
        # Clock skew already breaks calls; the other problems will only break them later.
        status = FAILED if row["CheckID"] == f"{NODE_WARNING}clock" else WARNING
        yield Finding("nodes", status, f"{row['Node']}: {row['Output']}")
    if not node_warnings:
        yield Finding("nodes", OK, "no agent warns about its clock, its disk or certificate expiry")


def raft(health: AutopilotHealth) -> Iterator[Finding]:
    """Evaluate ``/v1/operator/autopilot/health``."""
    servers = health["Servers"] or []
    leader = next((server["Name"] for server in servers if server["Leader"]), "")
    for server in servers:
        if not server["Healthy"]:
            text = f"server {server['Name']} is down or far behind; its last contact was {server['LastContact']} ago"
            yield Finding("raft", FAILED, text)
    if not leader:
        yield Finding("raft", FAILED, "there is no leader")
        return
    tolerance = health["FailureTolerance"]
    text = f"{leader} leads {pluralize(len(servers), 'server')}; failure tolerance {tolerance}"
    if tolerance:
        yield Finding("raft", OK, text)
    else:
        yield Finding("raft", WARNING, text, "run three servers, all of them healthy")


def roots(response: Roots, now: datetime.datetime) -> Finding:
    """Evaluate ``/v1/connect/ca/roots``."""
    active = next((root for root in response["Roots"] or [] if root["Active"]), None)
    if active is None:
        return Finding(
            "authority", FAILED, "there is no active root: no service can get a certificate", "lictor ca rotate"
        )
    not_after = datetime.datetime.fromisoformat(active["NotAfter"])
    text = f"the mesh CA's root certificate is valid until {not_after:%Y-%m-%d}"
    if not_after - now < ROOT_EXPIRY_WARNING:
        return Finding("authority", FAILED if not_after < now else WARNING, text, "lictor ca rotate")
    return Finding("authority", OK, text)


def defaults(in_effect: Sequence[str], mesh_entries: Sequence[Entry]) -> Iterator[Finding]:
    """Evaluate ``/v1/operator/new-defaults`` and ``/v1/config/mesh``."""
    for item in undecided(in_effect, next(iter(mesh_entries), None)):
        yield Finding("defaults", WARNING, f"unlike in a new cluster, {item.former_behavior}", item.remedy)


def sidecars(traffic: MeshTraffic, now: datetime.datetime) -> Iterator[Finding]:
    """Evaluate ``/v1/mesh/traffic``: the state of the sidecars and their certificates."""
    rows = traffic["Sidecars"] or []
    healthy = 0
    for row in rows:
        where = f"{row['Instance']} on {row['Node']}"
        expires = row["CertificateExpires"]
        if not row["Ready"]:
            text = f"the sidecar of {where} is not ready: {row['Trouble'] or 'no reason reported'}"
            yield Finding("sidecars", FAILED, text)
        elif expires and datetime.datetime.fromisoformat(expires) < now:
            text = f"the certificate of {where} has expired"
            yield Finding("sidecars", FAILED, text, f"see the log of the agent of {row['Node']}, which renews it")
        elif row["Trouble"]:
            yield Finding("sidecars", WARNING, f"the sidecar of {where}: {row['Trouble']}")
        else:
            healthy += 1
    if healthy == len(rows):
        text = f"{pluralize(healthy, 'sidecar')}, all ready" if rows else "there are no sidecars yet"
        nodes = name_list(unreported_nodes(traffic))
        yield from within_limits([Finding("sidecars", OK, text)], nodes and f"no report from the agents of {nodes}")


def processes(status: Status) -> Iterator[Finding]:
    """Evaluate whether ``/v1/mesh/status`` could have found a problem with a process."""
    troubles = status.get("Troubles", ())
    if "Error" in status:
        yield Finding("processes", FAILED, f"the diagnosis has failed: {status['Error']}")
    elif not any(problem["Cause"] in ("quorum", "sidecar") for problem in troubles):
        finding = Finding("processes", OK, "no agent reports a crash loop, a failed start or a disabled unit")
        yield from within_limits([finding], status.get("Unverified", ""))


def incoming(rows: Sequence[PortProbe]) -> Iterator[Finding]:
    """Evaluate ``/v1/mesh/ports``: whether other hosts can reach the sidecars of the agent's host."""
    closed_ports: dict[tuple[str, str], list[str]] = {}
    untested: dict[tuple[str, str], list[str]] = {}
    for row in rows:
        if row["Cause"] in ("refused", "timeout") and row["Address"]:
            closed_ports.setdefault((row["Address"], row["Text"]), []).append(row["From"])
        elif row["Cause"]:
            untested.setdefault((row["Instance"], row["Text"]), []).append(row["From"])
    for (instance, text), nodes in untested.items():
        yield Finding(
            "sidecar ports",
            FAILED,
            f"{name_list(sorted(set(nodes)))} cannot test the sidecar of {instance}: {text}",
            SEE_STATUS,
        )
    for (address, text), nodes in closed_ports.items():
        port = partition_address(address, has_port=True)[1]
        hint = f"if its sidecar is running, open TCP port {port} to the other hosts; sidecars use 20000 and up"
        yield Finding(
            "sidecar ports", FAILED, f"{name_list(sorted(set(nodes)))} cannot reach {address}: {text}", hint
        )
    if rows and not (closed_ports or untested):
        nodes = sorted({row["From"] for row in rows})
        yield Finding("sidecar ports", OK, f"{name_list(nodes)} can reach the sidecars of this host")
