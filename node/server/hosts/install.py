"""Installs how hosts join, renew their certificates, report and are expelled."""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial

import msgspec
from msgspec.structs import replace

from node.backend.protocol.down_rpcs import GetDownReports, ReportDown
from node.backend.protocol.host_rpcs import (
    Expel,
    GetServiceToken,
    ListHostTokens,
    ListJoinTokens,
    RevokeJoinToken,
    StoreJoinToken,
)
from node.backend.protocol.operator_rpcs import (
    CreateJoinToken,
    GetRotationStatus,
    ReplaceLeakedNodeCa,
    RotateNodeCa,
    RotationStatus,
    SignAgentHttps,
    SignHttps,
)
from node.backend.rpc.server import ServerConnection
from node.config.settings import SERVER
from node.errors import PkiError
from node.jobs import AgentJob, ServerJob
from node.security.tls.node_warnings import HostClock, NodeWarnings
from node.security.tls.renewal import CertificateRenewal, CertificateReply
from node.server.core import ServerCore
from node.server.hosts.agent_reports import REPORT_INTERVAL_S, AgentReports
from node.server.hosts.down_reports import DownReports
from node.server.hosts.expired_certificates import ExpiredCertificates
from node.server.hosts.expulsion import Expulsion
from node.server.hosts.https_certificates import HttpsCertificates
from node.server.hosts.join_tokens import JoinTokens
from node.server.hosts.node_certificates import SETTLED_SHARE, NodeCertificates
from node.server.hosts.service_tokens import find_service_token

QUIET_TTLS = 3
"""If no node lags behind a change for this many ``node_ttl`` periods, all count as having it."""


Connections = Callable[[], Iterable[ServerConnection]]


class Hosts(msgspec.Struct, frozen=True):
    """What other subjects need of this one."""

    certificates: NodeCertificates
    expired: ExpiredCertificates
    expulsion: Expulsion
    reports: AgentReports
    renewal: CertificateRenewal
    """Renews this server's own certificate."""
    warnings: NodeWarnings


def install(core: ServerCore, connections: Connections, on_renewed: Callable[[], None]) -> Hosts:
    """Add the RPCs and the jobs. ``on_renewed`` is called when this server has a new certificate."""
    certificates = _add_certificates(core, connections)
    expired = ExpiredCertificates(core.backend, certificates, core.audit_log.events)
    expulsion = Expulsion(core.backend, core.nodes, connections, lambda: core.options.admission.policy)
    reports = AgentReports(QUIET_TTLS * max(core.config.liveness.node_ttl_s, REPORT_INTERVAL_S), certificates.trust)
    renewal = _add_own_renewal(core, certificates, on_renewed)
    clock = HostClock(core.node.name)
    core.handlers.add(GetRotationStatus, partial(_rotation_status, core, certificates, reports))
    core.handlers.add(Expel, expulsion.expel)
    core.lifecycle.add_job(ServerJob.CERTIFICATE_RECORDS, expired.record_uses)
    core.lifecycle.add_job(ServerJob.EXPULSION, expulsion.close_banned)
    core.lifecycle.add_job(ServerJob.SERVER_CLOCKS, partial(core.consensus.clocks.run, clock))
    _add_down_reports(core)
    return Hosts(certificates, expired, expulsion, reports, renewal, NodeWarnings(renewal, clock))


async def _rotation_status(
    core: ServerCore, certificates: NodeCertificates, reports: AgentReports, request: GetRotationStatus
) -> RotationStatus:
    """Add the servers that are down and, after the last step, the nodes that still trust an old CA."""
    status = await certificates.status(request)
    servers = [member.id for member in core.replica.members()]
    status["DownServers"] = sorted(name for name in servers if not core.nodes.is_alive(name))
    if status["Step"]:
        return {**status, "IsSettled": False}
    now = asyncio.get_running_loop().time()
    lagging = reports.without_trust
    unconfirmed = list(dict.fromkeys((*lagging.names(now, SETTLED_SHARE), *lagging.silent(servers, now))))
    is_settled = reports.all_have_trust(servers, now, SETTLED_SHARE) and not certificates.is_replacing_leaked_ca()
    return {**status, "Unconfirmed": unconfirmed, "IsSettled": is_settled}


def _add_certificates(core: ServerCore, connections: Connections) -> NodeCertificates:
    secrets = core.secrets
    directory = core.consensus.directory
    stored = JoinTokens(
        core.config,
        core.nodes,
        secrets,
        core.backend.apply,
        partial(core.replica.reads.barrier, "default"),
        core.trusted_time.now,
    )
    certificates = NodeCertificates(
        core.config,
        core.ring,
        store=core.store,
        apply=core.backend.apply,
        alive=core.nodes.is_taken,
        members=directory.members,
        cluster_id=lambda: core.replica.cluster_id,
        admission=replace(core.options.admission, tokens=core.tokens),
        stored=stored,
    )
    core.handlers.add(CreateJoinToken, certificates.create_join_token)
    core.handlers.add(StoreJoinToken, certificates.store_join_token)
    core.handlers.add(ListJoinTokens, stored.list_all)
    core.handlers.add(ListHostTokens, stored.list_host_tokens)
    core.handlers.add(RevokeJoinToken, stored.revoke)
    core.handlers.add(GetServiceToken, partial(find_service_token, core.nodes, secrets))
    https = HttpsCertificates(core.config, certificates, directory.members, connections)
    core.handlers.add(SignHttps, https.sign)
    core.handlers.add(SignAgentHttps, https.sign_for_agent)
    core.handlers.add(RotateNodeCa, certificates.rotate)
    core.handlers.add(ReplaceLeakedNodeCa, certificates.rotate)
    core.handlers.on_restored = certificates.repeat_rotation
    return certificates


def _add_own_renewal(
    core: ServerCore, certificates: NodeCertificates, on_renewed: Callable[[], None]
) -> CertificateRenewal:
    async def renew(csr_pem: str) -> CertificateReply:
        outlasts_s = 0
        with suppress(PkiError):  # a damaged certificate is renewed too
            outlasts_s = int(renewal.expires_at.timestamp())
        return certificates.issue(csr_pem, core.replica.id, SERVER, core.backend.host_id, outlasts_s)

    renewal = CertificateRenewal(
        core.storage.files,
        core.replica.id,
        renew,
        on_renewed,
        datacenter=core.config.datacenter,
        spread_s=core.config.liveness.node_ttl_s,
    )
    core.lifecycle.add_job(AgentJob.NODE_CERTIFICATE, renewal.run)
    return renewal


def _add_down_reports(core: ServerCore) -> None:

    def is_alive(node: str) -> bool:
        return core.replica.leader is not None and core.nodes.is_alive(node)  # only a leader updates that

    reports = DownReports(is_alive, core.nodes.server_names, core.config.liveness.node_ttl_s)
    core.handlers.add(ReportDown, reports.record)
    core.handlers.add(GetDownReports, reports.reports)
    core.lifecycle.add_job(ServerJob.DOWN_REPORTS, reports.run)
