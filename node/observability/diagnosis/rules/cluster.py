"""The rules for servers, agents, and links to other clusters."""

from collections.abc import Iterator
from datetime import datetime
from functools import partial
from typing import Any

from node.backend.protocol import access_settings
from node.backend.protocol.consensus_rpcs import ServerState
from node.backend.protocol.external_rpcs import NO_AGENT
from node.backend.protocol.old_releases import OLD_RELEASE
from node.backend.protocol.operator_rpcs import LinkStatus
from node.backend.protocol.peering_rpcs import state_of
from node.backend.protocol.replication_rpcs import BLOCKED, FAILING, ReplicationStatus
from node.multicluster.federation.api import UP
from node.observability.diagnosis.cases import Case
from node.observability.diagnosis.catalog import cluster as codes
from node.observability.diagnosis.catalog import instances
from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.findings import DEGRADED, STOPPED, WARNING, Finding
from node.observability.diagnosis.revocation_gaps import gap_finding
from node.observability.diagnosis.rules import EXPIRY_WARNING_S, duration, one_line, rule
from node.observability.diagnosis.rules.down_reports import as_reported
from node.observability.liveness.verdict import NodeState
from raftstate.model.rows import peering
from raftstate.model.rows.catalog import AWAITED_S, NODE_WARNING, SERF_HEALTH
from raftstate.model.rows.cluster_keys import DONE
from raftstate.model.rows.migration import Phase
from raftstate.model.values import pods
from raftstate.model.values.clusters import cluster_of
from raftstate.model.values.times import expiry_date

LAST_CONTACT_MAX_S = 3.0
"""A server is reported when the leader has not heard from it for this long."""
RESTART_S = 60.0
"""A server that has been down for less may just be restarting."""
LAG_MS_MAX = 30_000
"""Replication counts as far behind above this lag."""
GAP_REPORTED_S = 24 * 3600.0
"""How long a gap in the audit log is reported."""
_RUNNING = "running"
_WARNING_CODES = {
    "clock": codes.CLOCK_SKEW,
    pods.PODS_WARNING: instances.POD_CANNOT_JOIN,
    pods.INJECTOR_WARNING: instances.INJECTOR_DOWN,
    pods.API_WARNING: instances.KUBERNETES_UNREACHABLE,
    pods.CLUSTER_IP_WARNING: instances.SERVICE_NOT_ROUTED,
    pods.SYNC_WARNING: instances.SYNC_INCOMPLETE,
}


@rule
def gaps(evidence: Evidence) -> Iterator[Finding]:
    """What the collector could not read, or left out."""
    yield from (codes.NOT_VERIFIED(reason=reason) for reason in evidence.gaps)
    yield from (codes.NOT_EXAMINED(reason=reason) for reason in evidence.omitted)


@rule
def protection(evidence: Evidence) -> Iterator[Finding]:
    """The last backup, which is overdue once a second one is due, and keys that derive from ``encrypt``."""
    if (status := evidence.protection) is None:
        return
    if (backup := status["LastBackup"]) is not None:
        age_s = max(0.0, evidence.now - backup["Time"])
        interval_s = backup["IntervalSeconds"]
        if interval_s and age_s > 2 * interval_s + RESTART_S:
            yield codes.BACKUP_OVERDUE(age=duration(age_s), interval=duration(interval_s))
        else:
            yield codes.LAST_BACKUP(age=duration(age_s))
    if (failure := status.get("FailedUpload")) and (backup is None or backup["Time"] < failure["Time"]):
        yield codes.BACKUP_UPLOAD_FAILED(node=failure["Node"], age=duration(max(0.0, evidence.now - failure["Time"])))
    if status["SecureStep"] not in ("", DONE):
        yield codes.SECURE_UNFINISHED()
    elif status["UsesEncrypt"] and not status["SecureStep"]:
        yield codes.KEYS_FROM_ENCRYPT()


@rule
def audit_log(evidence: Evidence) -> Iterator[Finding]:
    """Servers that cannot write the audit log, that have had a gap in the last day, or that alone have it off."""
    for status in evidence.audit_log:
        if status.error:
            yield codes.AUDIT_LOG_FAILING(node=status.server, error=status.error)
        elif (gap := status.last_gap) is not None:
            age_s = max(0.0, evidence.now - datetime.fromisoformat(gap.time).timestamp())
            if age_s < GAP_REPORTED_S:
                yield codes.AUDIT_LOG_GAP(node=status.server, age=duration(age_s), reason=gap.reason)
    off = [status.server for status in evidence.audit_log if not (status.enabled or status.unreachable)]
    if off and any(status.enabled for status in evidence.audit_log):
        yield codes.AUDIT_LOG_OFF(servers=off)


@rule
def history(evidence: Evidence) -> Iterator[Finding]:
    """Servers that cannot write their history."""
    for status in evidence.history:
        yield codes.HISTORY_FAILING(node=status.server, error=status.error)


@rule
def nodes(evidence: Evidence) -> Iterator[Finding]:
    """Servers and agents that are down. A server is a problem if it stays down, and no other may fail."""
    servers = evidence.servers
    case = Case.LOCAL if evidence.is_local else Case.USUAL
    checks = (item for item in evidence.checks if item.check_id == SERF_HEALTH)
    critical = {item.node: item for item in checks if evidence.liveness.state_of(item.node) is NodeState.FAILED}
    silent = {name for name, seconds in servers.silent_s.items() if seconds > LAST_CONTACT_MAX_S}
    down = silent | (critical.keys() & servers.names)
    voters = servers.names - servers.non_voters
    quorum = len(voters) // 2 + 1
    for node in sorted(down):
        is_risk = (
            node in voters and len(voters - down) <= quorum and servers.silent_s.get(node, RESTART_S) >= RESTART_S
        )
        severity = DEGRADED if is_risk else WARNING
        args = _server_state(evidence, node, case)
        if node in critical and any(row.node.node == node for rows in evidence.endpoints.values() for row in rows):
            args["said"] = codes.STALE_INTENTIONS + args["said"]
        yield codes.SERVER_DOWN(severity, quorum=quorum, servers=len(voters), **args)
    yield from (codes.SERVER_NOT_VOTING(node=node) for node in sorted(servers.non_voters - down))
    for node, check in critical.items():
        if node in servers.former:
            state = _failed_state(evidence, node)
            yield codes.SERVER_REMOVED(
                state=state, **as_reported(evidence, node, Case.RUNNING if state == _RUNNING else case)
            )
        elif node not in servers.names:
            agent_case = Case.KUBERNETES if evidence.is_kubernetes_node(node) else case
            yield codes.AGENT_DOWN(
                output=one_line(check.output).rstrip("."), **as_reported(evidence, node, agent_case)
            )
    yield from (codes.AGENT_AWAITED(node=node, duration=duration(AWAITED_S)) for node in evidence.awaited_agents)
    unreported = sorted({*evidence.traffic.silent, *evidence.unresponsive_nodes})
    yield from (codes.AGENT_SILENT(node=node) for node in unreported)
    if evidence.is_complete and len(servers.names) == 2 and not (down or servers.non_voters or servers.former):
        yield codes.TWO_SERVERS(servers=sorted(servers.names))


def _failed_state(evidence: Evidence, node: str) -> str:
    """Describe a server whose heartbeats have stopped. That alone does not prove that it is down."""
    probe = next((probe for probe in evidence.failed_servers if probe.node == node), None)
    if probe is None or probe.is_port_closed or node in evidence.down_reports:
        return "down"
    if probe.state is ServerState.UNREACHABLE:
        return "unreachable (off, paused, or behind a broken or very slow link)"
    return _RUNNING


def _server_state(evidence: Evidence, node: str, case: Case) -> dict[str, Any]:
    """Return the arguments that describe a server which does not respond to the leader."""
    if node in evidence.rejected_nodes:
        return {"state": f"rejected or down, and last ran {OLD_RELEASE}", **as_reported(evidence, node, case)}
    address = evidence.consensus.unreachable.get(node)
    state = _failed_state(evidence, node)
    if address is None and state == _RUNNING:
        address = next(probe.address for probe in evidence.failed_servers if probe.node == node)
    if address is None or node in evidence.down_reports:
        is_down = node in evidence.liveness.failed or node in evidence.down_reports
        return {"state": state if is_down else "not responding to the leader", **as_reported(evidence, node, case)}
    state = f"running, but the leader cannot reach it at {address}"
    return {"state": state, "address": address, **as_reported(evidence, node, Case.PORT)}


@rule
def hosts(evidence: Evidence) -> Iterator[Finding]:
    """What agents report about their hosts, and the external nodes that none of them checks."""
    for check in evidence.checks:
        if check.check_id.startswith(NODE_WARNING):
            name, _, detail = check.check_id.removeprefix(NODE_WARNING).partition(":")
            code = _WARNING_CODES.get(name, codes.HOST_WARNING)
            service = detail if name == pods.PODS_WARNING else ""
            yield code(case=Case.of(name), node=check.node, service=service, output=one_line(check.output))
    if names := sorted(evidence.unchecked_nodes):
        yield codes.CHECKS_NOT_RUN(node=names[0], nodes=names, reason=NO_AGENT)


@rule
def expiring_credentials(evidence: Evidence) -> Iterator[Finding]:
    """The tokens in use, if they expire soon. Agents report an expired token themselves."""
    now = evidence.now
    for item in evidence.traffic.expiring_tokens:
        if now < item.expires < now + EXPIRY_WARNING_S:
            user = f"the agent ({item.name})" if item.kind == "agent" else f"the {item.kind} of {item.name}"
            yield codes.TOKEN_EXPIRES(
                case=Case.of(item.kind),
                service=item.service,
                node=item.node,
                user=user,
                name=item.name,
                date=expiry_date(item.expires),
            )
    for name, expires in evidence.reviewer_expiries.items():
        if expires < now + EXPIRY_WARNING_S:
            severity = WARNING if now < expires else STOPPED
            verb = "expires" if now < expires else "expired"
            yield codes.REVIEWER_EXPIRES(severity, name=name, expires=verb, date=expiry_date(expires))


@rule
def external_ca(evidence: Evidence) -> Iterator[Finding]:
    """The external CA's chain for the root, and the access to Vault."""
    if (ca := evidence.external_ca) is None:
        return
    left_s = ca["Expires"] - evidence.now
    error = one_line(ca["Error"])
    left = f"{left_s // 86400:.0f} days" if left_s >= 2 * 86400 else duration(left_s)
    if not ca["Provider"]:
        if error:
            yield codes.EXTERNAL_CA_UNUSED(error=error)
    elif error:
        effect = "clients that trust only its CA reject the mesh"
        if left_s > 0:
            effect = f"its last certificate has {left} left"
        elif ca["Expires"]:
            effect = f"its last certificate expired on {expiry_date(ca['Expires'])}, so {effect}"
        severity = DEGRADED if ca["Expires"] and left_s <= 0 else WARNING
        yield codes.EXTERNAL_CA_FAILING(severity, error=error, effect=effect)
    elif not ca["Expires"]:
        if ca["Provider"] != "vault":  # which is about to sign it
            yield codes.EXTERNAL_CA_UNSIGNED()
    elif evidence.now > ca["WarnAt"]:
        severity = WARNING if left_s > 0 else DEGRADED
        verb = "expires" if ca["WarnExpires"] > evidence.now else "expired"
        case = Case.VAULT if ca["Provider"] == "vault" else Case.USUAL
        name = one_line(ca["WarnSubject"])
        date = expiry_date(ca["WarnExpires"])
        yield codes.EXTERNAL_CA_EXPIRES(severity, case=case, name=name, expires=verb, date=date)
    else:
        yield codes.EXTERNAL_CA(issuer=one_line(ca["Issuer"]), left=left)


@rule
def forbidden_hosts(evidence: Evidence) -> Iterator[Finding]:
    """The gateways whose certificates violate the external CA's name constraints."""
    if (ca := evidence.external_ca) is not None:
        for name, hosts in ca.get("ForbiddenHosts", {}).items():
            yield codes.EXTERNAL_CA_FORBIDS_HOST(name=one_line(name), host=one_line(hosts[0]))


@rule
def vault_token(evidence: Evidence) -> Iterator[Finding]:
    """The token for the external CA, if renewals cannot extend it and its end is near or past."""
    if (ca := evidence.external_ca) is None or not (expires := ca["TokenExpires"]):
        return
    if (left_s := expires - evidence.now) < min(EXPIRY_WARNING_S, (expires - ca["TokenIssued"]) / 3):
        yield codes.EXTERNAL_CA_TOKEN_EXPIRES(
            expires="expires" if left_s > 0 else "expired", date=expiry_date(expires)
        )


@rule
def unapplied_settings(evidence: Evidence) -> Iterator[Finding]:
    """The cluster's settings that agents override, or will apply only when they restart."""
    rows = evidence.traffic.unapplied_settings
    for setting in sorted({row.setting for row in rows}):
        yield codes.SETTING_NOT_APPLIED(
            nodes=sorted(row.node for row in rows if row.setting == setting), setting=setting
        )


@rule
def differing_settings(evidence: Evidence) -> Iterator[Finding]:
    """The access settings in which agents differ from the servers. Stricter ones are only warnings."""
    by_setting: dict[tuple[str, str], list[str]] = {}
    for row in evidence.traffic.differing_settings:
        by_setting.setdefault((row.setting, row.value), []).append(row.node)
    for (setting, value), names in sorted(by_setting.items()):
        effect, fix = access_settings.describe(setting, value)
        yield codes.SETTINGS_DIFFER(
            WARNING if value == "deny" else DEGRADED, nodes=sorted(names), effect=effect, fix=fix
        )


@rule
def trusted_network(evidence: Evidence) -> Iterator[Finding]:
    """The agents that trust every host on the network."""
    if names := evidence.traffic.trusting_nodes:
        yield codes.NETWORK_TRUSTED(nodes=list(names))


@rule
def links(evidence: Evidence) -> Iterator[Finding]:
    """The links from this datacenter to the others, and to those that still run Consul."""
    if (datacenters := evidence.datacenters) is None:
        return
    federation = datacenters.federation
    own = datacenters.federation["Datacenter"]
    replication = datacenters.replication.get(own)
    primary = replication["PrimaryDatacenter"] if replication else ""
    for link in federation["Links"]:
        name = link["Datacenter"]
        is_down = link["State"] != UP
        cluster = name if is_down else ""
        if not (link["Dialable"] or federation["Dialable"]):
            effect = ", and so does replication, because it is the primary" if name == primary else ""
            yield codes.LINK_IMPOSSIBLE(
                STOPPED if effect else WARNING, cluster=cluster, own=own, name=name, effect=effect
            )
        elif link["InboundOnly"] and not link.get("Remedy") and _link_error(link) is not Case.NO_LINK:
            yield codes.LINK_ONE_WAY(cluster=cluster, caller=own, blocked=name, error=link["LastError"])
        elif link["ReturnError"]:
            yield codes.LINK_ONE_WAY(cluster=cluster, caller=name, blocked=own, error=link["ReturnError"])
        elif is_down:
            yield _link_down(own, link, is_primary=name == primary)
        elif down := [f"{item['Name']} ({item['Address']})" for item in link["Servers"] if item["State"] != UP]:
            total = len(link["Servers"])
            has_lost_quorum = not link["KnownLeader"] and 2 * len(down) >= total
            effect = ". It has no leader, so its writes and all but stale reads fail" if has_lost_quorum else ""
            yield codes.LINK_DEGRADED(
                STOPPED if effect else WARNING,
                own=own,
                name=name,
                down=len(down),
                total=total,
                servers=down,
                effect=effect,
            )
    # A secondary that has lost its links has more to fix than the join. With links, the addresses are probably old.
    is_cut_off = not federation["Links"] and replication is not None and _was_replicating(replication)
    if federation["JoinError"] and not is_cut_off and all(link["State"] == UP for link in federation["Links"]):
        severity = WARNING if federation["Links"] else STOPPED
        cluster = "" if federation["Links"] else primary
        yield codes.WAN_JOIN_FAILING(
            severity, cluster=cluster, server=federation["Server"], own=own, error=federation["JoinError"]
        )
    linked = {link["Datacenter"].lower() for link in federation["Links"]}
    for name, error in datacenters.fallback_errors.items():
        if name.lower() not in linked:
            yield (codes.FALLBACK_DATACENTER_DOWN if name else codes.FALLBACK_DOWN)(name=name, error=error)


def _link_error(link: LinkStatus) -> Case:
    return Case.of(link.get("LastErrorReason", ""))


def _link_case(link: LinkStatus) -> Case:
    if link.get("Remedy"):
        return Case.REPORTED
    if case := _link_error(link):
        return case
    return Case.USUAL if link["Dialable"] else Case.NAT


def _link_down(own: str, link: LinkStatus, *, is_primary: bool) -> Finding:
    name = link["Datacenter"]

    changed, unchanged = (own, name) if _link_error(link) is Case.NO_LINK else (name, own)
    return (codes.PRIMARY_LINK_DOWN if is_primary else codes.LINK_DOWN)(
        case=_link_case(link),
        cluster=name,
        own=own,
        name=name,
        duration=duration(link["DownForMs"] / 1000),
        error=link["LastError"] or "no server has responded yet",
        addresses=[server["Address"] for server in link["Servers"]] or "them",
        changed=changed,
        unchanged=unchanged,
        fix=link.get("Remedy"),
    )


def _was_replicating(status: ReplicationStatus) -> bool:
    return status["State"] == FAILING and status["LagMs"] is not None


@rule
def replication(evidence: Evidence) -> Iterator[Finding]:
    """Replication into this datacenter, or from it."""
    if (datacenters := evidence.datacenters) is None:
        return
    own = datacenters.federation["Datacenter"]
    join_error = datacenters.federation["JoinError"]
    linked = {link["Datacenter"].lower() for link in datacenters.federation["Links"]}
    for name, status in datacenters.replication.items():
        primary = status["PrimaryDatacenter"]
        lag_ms = status["LagMs"]
        if own not in (name, primary):
            continue
        args: dict[str, Any] = {"cluster": primary if name == own else "", "primary": primary, "secondary": name}
        if status["State"] == BLOCKED:
            yield blocked_replication(name, status, args["cluster"])
        elif status["State"] == FAILING:
            age = "has never succeeded" if lag_ms is None else f"last succeeded {duration(lag_ms / 1000)} ago"
            args |= {
                "case": Case.USUAL if lag_ms is None else Case.REPLICATED,
                "age": age,
                "error": status["LastErrorMessage"],
            }
            if name == own and primary.lower() not in linked:
                hint = "Check primary_datacenter, which cannot name a datacenter that still runs Consul. "
                yield codes.PRIMARY_NOT_LINKED(
                    join_error=join_error and f". retry_join_wan is failing: {join_error}",
                    hint="" if status["Epoch"] else hint,  # after a promotion, the setting is ignored
                    **args,
                )
            else:
                yield codes.REPLICATION_FAILING(**args)
        elif lag_ms is None or lag_ms > LAG_MS_MAX:
            progress = (
                "has not finished its initial sync" if lag_ms is None else f"is {duration(lag_ms / 1000)} behind"
            )
            yield codes.REPLICATION_BEHIND(progress=progress, **args)


@rule
def discarded_changes(evidence: Evidence) -> Iterator[Finding]:
    """The changes that replication has overwritten. They were meant for every datacenter, so each reports them.

    Without a promotion, only a restore or ``replicate -replace`` discards changes, and both do so on purpose.
    """
    if (datacenters := evidence.datacenters) is None:
        return
    for name, status in datacenters.replication.items():
        if count := status.get("DiscardedChanges"):
            yield codes.CHANGES_DISCARDED(DEGRADED if status["Epoch"] else WARNING, name=name, count=count)


def blocked_replication(name: str, status: ReplicationStatus, cluster: str = "") -> Finding:
    """Return the finding for a secondary whose replication is blocked."""
    return codes.REPLICATION_BLOCKED(
        case=Case.REPLICATED if status["LastSuccess"] else Case.USUAL,
        cluster=cluster,
        primary=status["PrimaryDatacenter"],
        secondary=name,
        conflicts=status["ConflictCount"],
        last_success=status["LastSuccess"][:19],
    )


@rule
def revocation_gaps(evidence: Evidence) -> Iterator[Finding]:
    """The revocations that a limit keeps from this cluster, or from a linked one."""
    return map(gap_finding, evidence.revocation_gaps)


@rule
def peerings(evidence: Evidence) -> Iterator[Finding]:
    """The state of each peering."""
    for row in evidence.peerings.stored:
        link = evidence.peerings.links.get(row.id)
        state = state_of(row, link)
        args: dict[str, Any] = {
            "case": Case.DIALER if row.dials else Case.USUAL,
            "cluster": cluster_of(peer=row.name),
            "name": row.name,
        }
        for copy in link.get("Copies", ()) if link is not None else ():
            yield codes.PEER_HAS_COPY(server=copy["Server"], cluster_id=copy["ClusterID"], **args)
        if link is not None and link.get("IsCopy"):
            yield codes.CLUSTER_IS_COPY(**args)
        elif state == peering.FAILING and link is not None:
            down = partial(
                codes.PEERING_DOWN, duration=duration(link["DownForMs"] / 1000), error=link["LastError"], **args
            )
            if row.dials and row.remote is not None:
                yield down(dialers="this cluster's servers", addresses=row.remote.addresses)
            else:
                yield down(dialers="they", addresses=row.external_addresses or "the servers of this cluster")
        elif state == peering.TERMINATED:
            yield codes.PEERING_TERMINATED(**args)
        elif state == peering.PENDING and not row.dials and row.secret_expires_at <= evidence.now:
            yield codes.PEERING_EXPIRED(**args)
        elif link is not None and link["Up"] and link["LastError"]:
            yield codes.PEER_CHANGED(error=link["LastError"], **args)
        elif row.is_established and row.trust_domain.lower() == evidence.peerings.trust_domain.lower():
            yield codes.PEER_TRUST_DOMAIN(trust_domain=row.trust_domain, **args)


@rule
def migration(evidence: Evidence) -> Iterator[Finding]:
    """Report a live migration that is out of sync or paused."""
    status = evidence.migration
    if status is None or status.migration is None:
        return
    if error := status.mirror_error():
        yield codes.MIGRATION_OUT_OF_SYNC(error=error)
    if status.migration.phase in (Phase.DRAINING, Phase.FROZEN, Phase.LOADED):
        yield codes.MIGRATION_PAUSED()
