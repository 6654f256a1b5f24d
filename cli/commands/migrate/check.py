"""Compares Consul with Lictor, and rehearses the migration. It writes to neither, and does not read the CA's key."""

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any, cast

from cli.commands.apply.route_warnings import changed_meanings, warn_of_routing_differences
from cli.commands.from_consul.default_policy import acl_policy, intention_policy, may_allow_by_default
from cli.commands.migrate.envoy_settings import entry_losses, proxy_losses
from cli.errors import CliError
from node.api.client.client import ApiClient
from node.api.client.idle_connections import IdleConnections
from node.api.desired_state.plan import DELETE
from node.backend.protocol.migration_rpcs import MigrationStatus
from node.config.settings import VALUE_BYTES_MAX
from node.migration.clusters import Consul, Lictor
from node.migration.connection_limit import limit_warnings
from node.migration.consul_files import as_registered, service_definition
from node.migration.handover import programs_on_servers
from node.migration.importing.external_checks import external_check_warnings
from node.migration.importing.importer import Importer
from node.migration.importing.lost_permissions import lost_permissions
from node.migration.importing.read import read_acls, read_settings, read_unsupported
from node.migration.importing.rows import RowKey, node_row
from node.migration.mirror.catalog import ConsulCatalog
from node.migration.mirror.nodes import Origin, shared_servers
from node.migration.mirror.trust import read_roots
from node.migration.rehearsal import rehearse, size_limit
from raftstate.model.rows.acl import MANAGEMENT_ID
from raftstate.model.rows.catalog import ALL_GATEWAYS, GATEWAYS, SERF_HEALTH
lazy from node.api.client.results import ProxyRow

VERSION_MIN = (1, 7)
_AT_ONCE = "a live migration does not support that; cut over with lictor import instead"
_MIGRATED_KINDS = ("session", "CA")
"""An import skips these, but a migration does not."""


@dataclass
class Findings:
    """The result of the check."""

    blockers: list[str] = field(default_factory=list)
    differences: list[str] = field(default_factory=list)
    own_objects: tuple[RowKey, ...] = ()
    """See `Migration.own_objects`."""


ConsulConfig = Mapping[str, Any]
"""Consul's ``DebugConfig``, which has other fields than Lictor's."""


def has_mesh(consul: ApiClient) -> bool:
    """Whether Consul's service mesh is enabled."""
    return bool(consul.agent.info().fetch()["DebugConfig"]["ConnectEnabled"])


def check_migration(servers: Consul, lictor: Lictor, *, after_start: bool = False) -> Findings:
    """Return what prevents a migration, and what it would change. Raises UserFacingError.

    ``after_start``: Lictor's servers are from ``lictor migrate start``, so they will take over from Consul's.
    """
    with closing(IdleConnections()) as idle:
        return _check(servers.reusing(idle), lictor, after_start=after_start)


def _check(servers: Consul, lictor: Lictor, *, after_start: bool) -> Findings:
    consul = servers.api()
    if not consul.runs_consul():
        raise CliError(f"-from {consul.address} is a Lictor agent: use the addresses of Consul's servers")
    status = lictor.status()
    config: ConsulConfig = consul.agent.info().fetch()["DebugConfig"]
    findings = Findings()
    findings.blockers += _server_blockers(servers, lictor.api.own_datacenter)
    findings.blockers += _acl_blockers(consul, config, status)
    if has_mesh(consul):
        findings.blockers += _mesh_blockers(consul, config, lictor.api, status)
        findings.differences.append("Lictor's sidecars require TLS 1.3 once the migration is finished")
    findings.blockers += _value_limit_blockers(config, lictor.api)
    findings.differences += limit_warnings(servers.servers)
    catalog = ConsulCatalog(consul)
    findings.blockers += rehearse(consul, catalog, lictor, acl_policy(config))
    _check_catalog(findings, catalog)
    findings.differences += _external_checks(catalog)
    _check_settings(findings, consul, lictor.api)
    findings.differences += _envoy_losses(consul, catalog)
    for program in programs_on_servers(consul, catalog, lictor):
        findings.differences.append(f"{program}: finish waits until it has ended, or uses a Lictor agent")
    if status.migration is None:
        findings.blockers += _lictor_blockers(lictor, catalog, catalog.servers() if after_start else ())
    if len(servers.servers) < len(catalog.servers()):
        findings.differences.append(
            "Lictor's agents fail over only between the servers in -from, and another server may deregister a host "
            "that has moved: name all of them"
        )
    return findings


def _value_limit_blockers(config: ConsulConfig, lictor: ApiClient) -> list[str]:
    in_consul = config.get("KVMaxValueSize", 0)
    in_lictor = size_limit(lictor, "kv_value_bytes_max")
    if in_consul <= in_lictor:
        return []
    if in_consul > VALUE_BYTES_MAX:
        return [f"Lictor limits values to {VALUE_BYTES_MAX} bytes at most: lower limits.kv_max_value_size in Consul"]
    return [f"Lictor limits values to {in_lictor} bytes: set its limits.kv_max_value_size to {in_consul}"]


def _server_blockers(servers: Consul, datacenter: str) -> Iterator[str]:
    for server in servers.servers:
        agent = server.agent.info().fetch()
        config = agent["Config"]
        if not config["Server"] or server.address.startswith("unix:"):
            yield f"-from {server.address} must be a network address of a Consul server"
        if config["Datacenter"] != datacenter:
            yield f'Lictor\'s datacenter is {datacenter}: create it with datacenter = "{config["Datacenter"]}"'
        if tuple(map(int, re.findall(r"\d+", config["Version"])[:2])) < VERSION_MIN:
            yield f"{config['NodeName']} runs Consul {config['Version']}: upgrade it to 1.7 or later"
        debug_config: ConsulConfig = agent["DebugConfig"]
        if "+ent" in agent["Member"]["Tags"].get("build", "") or debug_config.get("VersionMetadata") == "ent":
            yield f"{config['NodeName']} runs Consul Enterprise, with namespaces and partitions: {_AT_ONCE}"
    if len(servers.api().catalog.datacenters().fetch()) > 1:
        yield f"Consul is federated with other datacenters: {_AT_ONCE}"


def _acl_blockers(consul: ApiClient, config: ConsulConfig, status: MigrationStatus) -> Iterator[str]:
    policy = acl_policy(config)
    if policy != status.acl_default_policy:
        setting = f'acl.enabled = true and acl.default_policy = "{policy}"' if policy else "acl.enabled = false"
        yield f"the ACL settings differ: give Lictor's agents {setting}"
    if not policy:
        return
    links = consul.acl.own_token().fetch().get("Policies") or ()
    if all(link["ID"] != MANAGEMENT_ID for link in links):
        raise CliError("the token for Consul lacks the global-management policy: pass one with -from-token-file")


def _mesh_blockers(
    consul: ApiClient, config: ConsulConfig, lictor: ApiClient, status: MigrationStatus
) -> Iterator[str]:
    policy = intention_policy(config)
    if policy != status.default_intention_policy:
        yield f'the default for intentions differs: give Lictor\'s agents default_intention_policy = "{policy}"'
    provider = consul.ca.configuration().fetch()["Provider"]
    if provider != "consul":
        yield f"Consul's CA provider is {provider}: switch to the built-in one with consul connect ca set-config"
    if len(read_roots(lictor)) > 1 and status.migration is None:
        yield "Lictor is rotating its root: wait until lictor ca roots lists only one"
    domain = consul.ca.roots().fetch()["TrustDomain"]
    if domain != lictor.ca.roots().fetch()["TrustDomain"]:
        yield (
            "the trust domains differ: create the Lictor cluster again, with empty data directories and "
            f'connect.ca_config.cluster_id = "{domain.removesuffix(".consul")}"'
        )


def _check_catalog(findings: Findings, catalog: ConsulCatalog) -> None:
    """Find the services and checks that Lictor's agents could not take over."""
    external = catalog.names(Origin.EXTERNAL)
    for row in catalog.rows:
        for service in row["Services"] or ():
            subject = f"service {service['ID']} on {row['Node']}"
            if problem := _service_problem(service, has_agent=row["Node"] not in external):
                findings.blockers.append(f"{subject}: {problem}")
            elif service.get("Kind") in GATEWAYS:
                findings.differences.append(f"{subject}: run it with lictor gateway; Consul then does not list it")
        for check in row["Checks"] or ():
            if check.get("Type") in ("docker", "os_service"):
                findings.blockers.append(
                    f"check {check['CheckID']} on {row['Node']}: Lictor lacks its type: replace it"
                )


def _external_checks(catalog: ConsulCatalog) -> list[str]:
    external = set(catalog.names(Origin.EXTERNAL))
    rows = [row for row in catalog.rows if row["Node"] in external and not row.get("PeerName")]
    return external_check_warnings(node_row(row, row["Services"] or (), row["Checks"] or ()) for row in rows)


def _service_problem(service: Any, *, has_agent: bool) -> str:
    kind = service.get("Kind")
    if kind in ALL_GATEWAYS and kind not in GATEWAYS:
        return f"it is a {kind}: {_AT_ONCE}"
    if (service.get("Proxy") or {}).get("Mode") == "transparent":
        return f"it is a transparent proxy: {_AT_ONCE}"
    if not has_agent:
        return f"it is a proxy without an agent: {_AT_ONCE}" if kind else ""
    try:
        service_definition(as_registered(service))
    except ValueError as error:
        return str(error)
    return ""


def _check_settings(findings: Findings, consul: ApiClient, lictor: ApiClient) -> None:
    report = Importer(consul, lictor, prune=True, dry_run=True, read=read_settings).run()
    skipped = [*report.skipped, *read_unsupported(consul)]
    findings.blockers += [str(item) for item in skipped if item.kind not in _MIGRATED_KINDS]
    findings.blockers += [f"in Lictor, {item}" for item in report.unread]
    for change in report.changes:
        subject = f"{change.row.kind} {change.row.name}"
        if change.sign == DELETE:
            findings.blockers.append(f"{subject}: only Lictor has it: delete it, or create it in Consul")
        elif change.before is not None:
            findings.differences.append(f"{subject}: Consul's version replaces Lictor's")
    for row in report.source.rows:
        if row.fields.get("Mode") == "transparent":
            findings.blockers.append(f"{row.kind} {row.name}: it enables transparent proxies: {_AT_ONCE}")
    warn_of_routing_differences(report.source.rows)
    findings.differences += changed_meanings(report.source.rows, default_allow=may_allow_by_default(consul))
    datacenters = (lictor.own_datacenter, lictor.own_datacenter)
    findings.differences += map(str, lost_permissions(read_acls(consul), read_acls(lictor), (), datacenters))
    findings.own_objects = tuple(sorted(read_settings(lictor).listed - report.source.listed))


def _envoy_losses(consul: ApiClient, catalog: ConsulCatalog) -> Iterator[str]:
    defaults: Mapping[str, Any] = next(iter(consul.config.entries("proxy-defaults").fetch()), {})
    for loss in entry_losses(defaults):
        yield f"proxy-defaults global: {loss}"
    for row in catalog.rows:
        for service in row["Services"] or ():
            proxy = cast("ProxyRow", service.get("Proxy") or {})
            for loss in proxy_losses(proxy, defaults):
                yield f"service {service['ID']} on {row['Node']}: {loss}"


def _lictor_blockers(lictor: Lictor, catalog: ConsulCatalog, taken_over: Iterable[str]) -> Iterator[str]:
    api = lictor.api
    listings = (api.kv.keys("").send(accepted=(404,)), api.sessions.all().send())
    if any(response.status == 200 and response.json() for response in listings):
        yield "Lictor has keys or sessions, which Consul's would replace: delete them, or use a new cluster"
    elif any(response.is_filtered for response in listings):
        yield "ACLs hide some of Lictor's keys or sessions: pass a management token with -token-file"
    if len(api.catalog.datacenters().fetch()) > 1 or api.peerings.all().fetch():
        yield f"Lictor is linked with other clusters: {_AT_ONCE}"
    taken = {name.lower() for name in (*catalog.names(Origin.AGENT), *catalog.names(Origin.EXTERNAL))}
    nodes = lictor.nodes()
    shared = shared_servers(nodes, catalog.nodes).intersection(taken_over)
    for name, whole in nodes.items():
        is_beside_consul = name in shared and whole.node.address == catalog.nodes[name].node.address
        if whole.status_of(SERF_HEALTH) and name.lower() in taken and not is_beside_consul:
            yield f"node {name}: both clusters have this name: give Lictor's agent another node_name"
        elif not whole.status_of(SERF_HEALTH) and name not in catalog.nodes:
            yield f"external node {name}: only Lictor has it: deregister it, or register it in Consul"
