"""This node's metrics, in Prometheus format or Consul's JSON, and the state of its background jobs."""

import asyncio
import resource
import socket
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime
from typing import Any

from aiohttp import web

from node.api.http.endpoints.agent import try_operator
from node.api.http.endpoints.exposition import Sample, as_json, prometheus
from node.api.http.requests.context import AGENT_READ, Context, Routes
from node.api.http.responses.agent import AgentMetrics
from node.api.http.responses.respond import json_response
from node.backend.protocol.ca_rpcs import MESH, CaSchedule, ExternalCaStatus, GetCaSchedules, GetExternalCa
from node.backend.protocol.key_rpcs import GetProtection
from node.backend.protocol.operator_rpcs import (
    AutopilotHealth,
    FederationStatus,
    GetAutopilotHealth,
    GetFederation,
    GetRaftStatus,
    GetRowCounts,
)
from node.backend.protocol.peering_rpcs import GetPeerLinks
from node.backend.protocol.replication_rpcs import PRIMARY, REPLICATING, GetReplicationStatus, ReplicationStatus
from node.multicluster.federation.api import UP
from node.observability.consul_metrics import INTERVALS, LAST_CONTACT
from node.tasks import supervisor
from proxy.net.proc import proc_rows
from proxy.telemetry.job_metrics import JOB_METRICS, job_samples
from raftstate.model.proxy.jobs import JobStatus
from raftstate.model.rows.acme import AcmeCertificate
from raftstate.model.rows.peering import PENDING, Peering

routes = Routes("metrics", read=AGENT_READ)

OPENMETRICS_TYPE = "application/openmetrics-text"

HELP_TEXTS = {
    "lictor.agent.services": "Services registered with this agent.",
    "lictor.agent.checks": "Checks registered with this agent.",
    "lictor.agent.checks_by_status": "Checks registered with this agent, by status.",
    "lictor.agent.unsynced": "Local services and checks that are not yet synced to the catalog.",
    "lictor.agent.views": "Query results that this agent caches and keeps up to date.",
    "lictor.agent.sidecar_streams": "Sidecars that this agent configures.",
    "lictor.agent.audited_sidecars": "Local sidecars in audit mode, which allows calls that intentions deny.",
    "lictor.tls.certificate_expires_seconds": "Time until the node's certificate expires.",
    "consul.agent.tls.cert.expiry": "Time until the node's certificate expires.",
    **JOB_METRICS,
    "lictor.process.tasks": "Tasks in the event loop.",
    "lictor.process.cpu_seconds": "CPU time used since the process started.",
    "lictor.process.rss_bytes_max": "Peak resident memory since the process started.",
    "lictor.process.uptime_seconds": "Time since the process started.",
    "lictor.raft.leader": "Whether this server is the Raft leader: 1 or 0.",
    "lictor.raft.leader_known": "Whether this server knows a leader: 1 or 0.",
    "lictor.raft.term": "Raft term.",
    "lictor.raft.last_index": "Index of the last log entry.",
    "lictor.raft.durable_index": "Index of the last log entry that is synced to disk.",
    "lictor.raft.commit_index": "Index of the last committed log entry.",
    "lictor.raft.applied_index": "Index of the last log entry that is applied to the state.",
    "lictor.raft.snapshot_index": "Index of the last log entry in the newest snapshot.",
    "lictor.raft.last_contact_seconds": "Time since this server last heard from the leader; 0 on the leader.",
    "lictor.raft.voters": "Number of voting servers.",
    "lictor.raft.follower_lag": "Log entries not yet replicated, by follower (leader only).",
    "lictor.autopilot.healthy": "Whether every server is healthy: 1 or 0 (leader only).",
    "lictor.autopilot.failure_tolerance": "Servers that may fail before writes stop (leader only).",
    "lictor.acme.failures": "Failed ACME orders for a certificate since it was last issued (leader only).",
    "lictor.acme.expires_seconds": "Time until an ACME certificate expires (leader only).",
    "lictor.federation.link_up": "Whether the link to a datacenter is up, by remote_datacenter: 1 or 0.",
    "lictor.federation.link_rtt_seconds": "Round-trip time of a link that is up, by remote_datacenter.",
    "lictor.federation.unreachable_servers": "Servers that this server cannot reach, by remote_datacenter.",
    "lictor.federation.join_failing": "1 while retry_join_wan has not succeeded and there is no link; else absent.",
    "lictor.peering.link_up": "Whether the link of an established or terminated peering is up, by peer: 1 or 0.",
    "lictor.peering.link_rtt_seconds": "Round-trip time of a peering's link that is up, by peer.",
    "lictor.peering.exported_services": "Services that are exported, by peer.",
    "lictor.peering.imported_services": "Services that are imported, by peer.",
    "lictor.replication.healthy": "Whether this secondary datacenter is replicating: 1 or 0 (leader only).",
    "lictor.replication.lag_seconds": "Time since this secondary's copy was last known to be current (leader only).",
    "lictor.backup.age_seconds": "Time since `lictor snapshot agent` last succeeded (servers only).",
    "lictor.ca.expires_seconds": "Time until the mesh's root or the node CA expires (servers only).",
    "lictor.ca.rotation_seconds": "Time until a CA is due for rotation; negative if that is overdue (servers only).",
    "lictor.ca.previous_expires_seconds": "Time until an automatically replaced CA expires (servers only).",
    "lictor.ca.external_expires_seconds": "Time until the external CA's chain for the root expires (servers only).",
    "lictor.ca.external_healthy": "Whether that chain is valid, and Vault accessible if used: 1 or 0 (servers only).",
    "lictor.state.rows": "Rows of the replicated state, by table (servers only).",
    "consul.peering.healthy": "Whether the link of a peering is up, by peer_name and peer_id: 1 or 0.",
    "consul.peering.exported_services": "Services that are exported, by peer_name and peer_id.",
    "consul.mesh.active-root-ca.expiry": "Seconds until the mesh's root certificate expires (servers only).",
    "consul.runtime.alloc_bytes": "Resident memory.",
    "consul.runtime.sys_bytes": "Resident memory.",
    "consul.runtime.num_goroutines": "Tasks in the event loop.",
    "consul.server.isLeader": "Whether this server is the Raft leader: 1 or 0.",
    "consul.raft.lastIndex": "Index of the last log entry.",
    "consul.raft.commitIndex": "Index of the last committed log entry.",
    "consul.raft.appliedIndex": "Index of the last log entry that is applied to the state.",
    "consul.raft.last_index": "Index of the last log entry.",
    "consul.raft.applied_index": "Index of the last log entry that is applied to the state.",
    LAST_CONTACT: "Milliseconds since this server last heard from the leader.",
    "consul.raft.peers": "Servers in the Raft configuration.",
    "consul.autopilot.healthy": "Whether every server is healthy: 1 or 0 on the leader, 0 on a server without one.",
    "consul.autopilot.failure_tolerance": "Servers that may fail before writes stop (leader only).",
    "consul.state.nodes": "Nodes in the catalog.",
    "consul.state.service_instances": "Service instances in the catalog.",
    "consul.state.kv_entries": "Keys in the key-value store.",
    "consul.state.config_entries": "Configuration entries.",
}
"""The description of each gauge. Those under ``consul.`` are aliases with Consul's names and units."""
_STATE_IN_CONSUL = {
    "nodes": "consul.state.nodes",
    "services": "consul.state.service_instances",
    "kv": "consul.state.kv_entries",
    "config_entries": "consul.state.config_entries",
}


async def gauges(ctx: Context, status: Mapping[str, Any] | None) -> list[Sample]:
    """Return the current values of this node's gauges. ``status`` is a server's Raft status."""
    samples = [*_agent_gauges(ctx), *_process_gauges(ctx)]
    samples += [Sample(name, value, labels) for name, labels, value in job_samples(supervisor())]
    if ctx.agent.options.is_server:
        samples += _raft_gauges(status or {})
        samples += _state_gauges(await try_operator(ctx, GetRowCounts()) or {})
        samples += _link_gauges(await try_operator(ctx, GetFederation()))
        samples += await _peering_gauges(ctx)
        if (protection := await try_operator(ctx, GetProtection())) and (backup := protection["LastBackup"]):
            samples.append(Sample("lictor.backup.age_seconds", max(0.0, time.time() - backup["Time"])))
        samples += _ca_gauges(await try_operator(ctx, GetCaSchedules()) or ())
        samples += _external_ca_gauges(await try_operator(ctx, GetExternalCa()))
        if _is_leader(status):
            samples += _autopilot_gauges(await try_operator(ctx, GetAutopilotHealth(stale=True)))
            samples += _replication_gauges(await try_operator(ctx, GetReplicationStatus()))
            certificates = await ctx.unfiltered.query("public_certificates.list", {}, mode="stale")
            samples += _acme_gauges(certificates.decode(list[AcmeCertificate]))
        elif status and not status["leader"]:
            samples += _autopilot_gauges(None)
    return samples


def _is_leader(status: Mapping[str, Any] | None) -> bool:
    return status is not None and status["state"] == "leader"


def _agent_gauges(ctx: Context) -> Iterator[Sample]:
    agent = ctx.agent
    yield Sample("lictor.agent.services", len(agent.local.services))
    yield Sample("lictor.agent.checks", len(agent.local.checks))
    yield Sample("lictor.agent.unsynced", agent.sync.pending)
    yield Sample("lictor.agent.views", len(agent.views))
    yield Sample("lictor.agent.sidecar_streams", len(agent.streams))
    yield Sample("lictor.agent.audited_sidecars", agent.streams.traffic.audit_mode_count)
    if agent.membership is not None:
        remaining_s = agent.membership.warnings.certificate_expires_at() - time.time()
        yield Sample("lictor.tls.certificate_expires_seconds", remaining_s)
        yield Sample("consul.agent.tls.cert.expiry", remaining_s)
    statuses = Counter(check.row.status for check in agent.local.checks.values())
    for status in ("passing", "warning", "critical"):
        yield Sample("lictor.agent.checks_by_status", statuses[status], (("status", status),))


def _process_gauges(ctx: Context) -> Iterator[Sample]:
    usage = resource.getrusage(resource.RUSAGE_SELF)
    tasks = len(asyncio.all_tasks())
    yield Sample("lictor.process.tasks", tasks)
    yield Sample("lictor.process.cpu_seconds", usage.ru_utime + usage.ru_stime)
    yield Sample("lictor.process.rss_bytes_max", usage.ru_maxrss * 1024)
    yield Sample("lictor.process.uptime_seconds", time.time() - ctx.agent.started_at)
    for row in proc_rows("/proc/self/statm"):  # one row, unless the process has no file descriptor left
        resident_bytes = int(row[1]) * resource.getpagesize()
        yield Sample("consul.runtime.alloc_bytes", resident_bytes)
        yield Sample("consul.runtime.sys_bytes", resident_bytes)
    yield Sample("consul.runtime.num_goroutines", tasks)


def _raft_gauges(status: Mapping[str, Any]) -> Iterator[Sample]:
    if not status:
        return
    is_leader = float(_is_leader(status))
    yield Sample("lictor.raft.leader", is_leader)
    yield Sample("lictor.raft.leader_known", float(bool(status["leader"])))
    for field in ("term", "last_index", "durable_index", "commit_index", "applied_index", "snapshot_index"):
        yield Sample(f"lictor.raft.{field}", status[field])
    yield Sample("lictor.raft.last_contact_seconds", status["last_contact_ms"] / 1000)
    yield Sample("lictor.raft.voters", sum(member["voter"] for member in status["members"]))
    for follower, entries in status["lag"].items():
        yield Sample("lictor.raft.follower_lag", entries, (("follower", follower),))
    yield Sample("consul.server.isLeader", is_leader)
    yield Sample("consul.raft.lastIndex", status["last_index"])
    yield Sample("consul.raft.commitIndex", status["commit_index"])
    yield Sample("consul.raft.appliedIndex", status["applied_index"])
    yield Sample("consul.raft.last_index", status["last_index"])
    yield Sample("consul.raft.applied_index", status["applied_index"])
    if not is_leader:
        yield Sample(LAST_CONTACT, status["last_contact_ms"])
    yield Sample("consul.raft.peers", len(status["members"]))


def _state_gauges(rows: dict[str, int]) -> Iterator[Sample]:
    for table, count in rows.items():
        yield Sample("lictor.state.rows", count, (("table", table),))
        if table in _STATE_IN_CONSUL:
            yield Sample(_STATE_IN_CONSUL[table], count)


def _autopilot_gauges(health: AutopilotHealth | None) -> Iterator[Sample]:
    """``health`` is None on a server without a leader. Consul's recommended alert must fire then."""
    if health is None:
        yield Sample("consul.autopilot.healthy", 0)
        return
    for product in ("lictor", "consul"):
        yield Sample(f"{product}.autopilot.healthy", float(health["Healthy"]))
        yield Sample(f"{product}.autopilot.failure_tolerance", health["FailureTolerance"])


def _link_gauges(federation: FederationStatus | None) -> Iterator[Sample]:
    if federation is None:
        return
    if federation["JoinError"] and not federation["Links"]:
        yield Sample("lictor.federation.join_failing", 1)
    for link in federation["Links"]:
        labels = (("remote_datacenter", link["Datacenter"]),)
        yield Sample("lictor.federation.link_up", float(link["State"] == UP), labels)
        unreachable = sum(server["State"] != UP for server in link["Servers"])
        yield Sample("lictor.federation.unreachable_servers", unreachable, labels)
        if link["State"] == UP:
            yield Sample("lictor.federation.link_rtt_seconds", link["RTTMs"] / 1000, labels)


async def _peering_gauges(ctx: Context) -> list[Sample]:
    stored = ctx.unfiltered.query_now("peering.list", {})
    if stored is None or not stored.raw:
        return []
    links = await try_operator(ctx, GetPeerLinks()) or {}
    samples = []
    for row in stored.decode(list[Peering]):
        link = links.get(row.id)
        labels = (("peer", row.name),)
        consul_labels = (("peer_id", row.id), ("peer_name", row.name))
        is_up = link is not None and link["Up"]
        if row.state != PENDING:
            samples.append(Sample("lictor.peering.link_up", float(is_up), labels))
            samples.append(Sample("consul.peering.healthy", float(is_up), consul_labels))
        if link is not None:
            samples += [Sample("lictor.peering.link_rtt_seconds", link["RTTMs"] / 1000, labels)] if is_up else []
            samples.append(Sample("lictor.peering.imported_services", len(link["ImportedServices"]), labels))
            samples.append(Sample("lictor.peering.exported_services", len(link["ExportedServices"]), labels))
            samples.append(Sample("consul.peering.exported_services", len(link["ExportedServices"]), consul_labels))
    return samples


def _replication_gauges(status: ReplicationStatus | None) -> Iterator[Sample]:
    if status is not None and status["State"] != PRIMARY:
        yield Sample("lictor.replication.healthy", float(status["State"] == REPLICATING))
        if status["LagMs"] is not None:
            yield Sample("lictor.replication.lag_seconds", status["LagMs"] / 1000)


def _ca_gauges(schedules: Iterable[CaSchedule]) -> Iterator[Sample]:
    for ca in schedules:
        labels = (("ca", ca["Name"]),)
        yield Sample("lictor.ca.expires_seconds", ca["Expires"] - ca["Now"], labels)
        yield Sample("lictor.ca.rotation_seconds", ca["RotatesAt"] - ca["Now"], labels)
        if ca["Name"] == MESH:
            yield Sample("consul.mesh.active-root-ca.expiry", ca["Expires"] - ca["Now"])
        if ca["Now"] < ca["PreviousExpires"]:
            yield Sample("lictor.ca.previous_expires_seconds", ca["PreviousExpires"] - ca["Now"], labels)


def _external_ca_gauges(ca: ExternalCaStatus | None) -> Iterator[Sample]:
    if ca is not None and (ca["Provider"] or ca["Error"]):
        left_s = ca["Expires"] - time.time()
        yield Sample("lictor.ca.external_healthy", float(left_s > 0 and not ca["Error"]))
        if ca["Expires"]:
            yield Sample("lictor.ca.external_expires_seconds", left_s)


def _acme_gauges(certificates: Iterable[AcmeCertificate]) -> Iterator[Sample]:
    for certificate in certificates:
        labels = (("certificate", certificate.name),)
        yield Sample("lictor.acme.failures", certificate.failures, labels)
        if certificate.expires_at:
            remaining_s = datetime.fromisoformat(certificate.expires_at).timestamp() - time.time()
            yield Sample("lictor.acme.expires_seconds", remaining_s, labels)


@routes.add("GET", "/v1/agent/metrics", response=AgentMetrics, text="text/plain")
async def metrics(ctx: Context, request: web.Request) -> web.StreamResponse:
    """This node's metrics, as JSON or, with ``?format=prometheus`` or Prometheus's ``Accept`` header, as text."""
    status = await try_operator(ctx, GetRaftStatus()) if ctx.agent.options.is_server else None
    samples = await gauges(ctx, status)
    if _wants_prometheus(request):
        page = prometheus(HELP_TEXTS, samples, is_leader=_is_leader(status))
        return web.Response(text=page, content_type="text/plain", charset="utf-8")
    # In JSON, Consul by default puts the host's name into the names of these gauges.
    host = socket.gethostname()
    samples = [
        *samples,
        *(
            Sample(f"consul.{host}.{item.name.removeprefix('consul.')}", item.value)
            for item in samples
            if item.name.startswith("consul.runtime.")
        ),
    ]
    return json_response(as_json(samples, INTERVALS.last(), is_leader=_is_leader(status)))


def _wants_prometheus(request: web.Request) -> bool:
    accepted = ",".join(request.headers.getall("Accept", ())).split(",")
    media_types = (item.partition(";")[0].strip().lower() for item in accepted)
    return request.query.get("format") == "prometheus" or OPENMETRICS_TYPE in media_types


@routes.add("GET", "/v1/agent/jobs", response=list[JobStatus])
async def jobs(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The background jobs that have run on this node, with their last success and failure."""
    return json_response(supervisor().statuses())
