"""All of an Envoy's resources, compiled from a snapshot. Pure."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence

import msgspec

from node.xds import clusters, listeners, outbound, plaintext, rbac, redirection, types
from node.xds.callers import DEFAULT_CALLER, CallerChain
from node.xds.remote_callers import RemoteChains
from node.xds.snapshot import Snapshot
from node.xds.types import EnvoyConfig, is_http
from node.xds.withdrawn_endpoints import HealthCheckAddress, WithdrawnEndpoints, cluster_name, groups

Resources = dict[str, dict[str, EnvoyConfig]]
"""Resources by type URL and name."""


def resources(
    snapshot: Snapshot,
    chains: Sequence[CallerChain] = (CallerChain(DEFAULT_CALLER, 0),),
    generations: Mapping[str, int] = {},
    check_address: HealthCheckAddress | None = None,
    withdrawn: WithdrawnEndpoints | None = None,
    remote: Sequence[RemoteChains] = (),
    *,
    has_agent_cluster: bool = False,
) -> Resources:
    """Compile all resources.

    ``chains`` are the mesh listener's filter chains. ``generations`` are those of the upstream listeners, by name,
    and default to 0; see :mod:`node.xds.listeners`.
    """
    access = rbac.access(snapshot.enforced())
    http = _inspects_requests(snapshot, access)
    by_type: Resources = {url: {} for url in types.PUSH_ORDER}
    by_type[types.CLUSTER][types.LOCAL_APP] = clusters.local_app(snapshot)
    by_type[types.SECRET] = clusters.secrets(snapshot, access, http=http)
    by_type[types.EXTENSION] = listeners.rbac_filters(
        snapshot, access, dict.fromkeys(chain.caller.service for chain in chains)
    )
    reports = check_address is not None
    logs = reports or has_agent_cluster
    mesh = listeners.mesh_listener(snapshot, access, chains, http=http, report_denials=reports)
    mesh["filter_chains"] += _add_linked_clusters(by_type, snapshot, remote, report_denials=reports)
    if snapshot.is_transparent:
        mesh = plaintext.with_redirected_calls(mesh, snapshot, report=logs)
    by_type[types.LISTENER][types.MESH_LISTENER] = mesh
    by_type[types.LISTENER] |= plaintext.plaintext_listeners(snapshot, report=logs)
    by_type[types.CLUSTER] |= clusters.exposed_clusters(snapshot)
    by_type[types.LISTENER] |= listeners.exposed_listeners(snapshot)
    for upstream in snapshot.upstreams:
        name = cluster_name(upstream)
        health_checks = check_address if withdrawn is not None and name in withdrawn.checked else None
        removed = {group: withdrawn.in_cluster(group) for group in groups(upstream)} if withdrawn is not None else {}
        by_type[types.CLUSTER] |= clusters.upstream_clusters(upstream, snapshot, health_checks)
        by_type[types.ENDPOINTS] |= clusters.upstream_endpoints(upstream, snapshot, health_checks, removed)
        if not upstream.on_demand:
            by_type[types.LISTENER][name] = listeners.upstream_listener(
                upstream, snapshot.self, generations.get(name, 0)
            )
        if is_http(upstream.protocol):
            by_type[types.ROUTES][name] = listeners.upstream_routes(upstream)
    if (config := snapshot.transparent) is not None and config.outbound_port:
        by_type[types.LISTENER][outbound.LISTENER] = outbound.outbound_listener(
            snapshot, config, generations, report=logs
        )
        by_type[types.CLUSTER] |= redirection.probe_clusters(snapshot, config.outbound_port) if logs else {}
        by_type[types.CLUSTER][outbound.PASSTHROUGH] = outbound.passthrough_cluster()
    return by_type


def _inspects_requests(snapshot: Snapshot, access: rbac.Access) -> bool:
    return is_http(snapshot.self.protocol) or access.http or bool(snapshot.trust and snapshot.trust.claim_headers)


def _add_linked_clusters(
    by_type: Resources, snapshot: Snapshot, remote: Sequence[RemoteChains], *, report_denials: bool
) -> list[EnvoyConfig]:
    """Add the secrets and filters for calls to and from other clusters; return the filter chains of their callers."""
    called = {item.cluster for up in snapshot.upstreams if up.plan is not None for item in up.plan.targets.values()}
    for issuer in filter(None, map(snapshot.for_cluster, sorted(called - {""}))):
        by_type[types.SECRET] |= clusters.trust_secret(issuer)
    filter_chains = []
    for callers, chains in remote:
        access = rbac.access(callers.enforced())
        http = _inspects_requests(callers, access)
        by_type[types.SECRET] |= clusters.secrets(callers, access, http=http)
        by_type[types.EXTENSION] |= listeners.rbac_filters(
            callers, access, (chain.caller.service for chain in chains)
        )
        filter_chains += listeners.remote_chains(callers, access, chains, http=http, report_denials=report_denials)
    return filter_chains


def _text(value: object) -> bytes:
    """Return JSON with sorted keys. `json.dumps` gives the same text for ASCII, but is several times slower."""
    try:
        return msgspec.json.format(msgspec.json.encode(value, order="deterministic"), indent=0)
    except UnicodeEncodeError:  # a lone surrogate in a user's JSON
        return json.dumps(value, sort_keys=True).encode()


def _with_digests(resource: EnvoyConfig) -> EnvoyConfig:
    """Return an RBAC filter with digests in place of its shared permissions, and any other resource unchanged."""

    def short(policy: EnvoyConfig) -> EnvoyConfig:
        rules = policy["permissions"]
        return {**policy, "permissions": rules.digest} if isinstance(rules, types.SharedRules) else policy

    config = dict(resource.get("typed_config", ()))
    for name in config.keys() & {"rules", "shadow_rules"}:
        # A JWT filter also has rules, as a list.
        if isinstance(config[name], dict) and (policies := config[name].get("policies")):
            config[name] = {**config[name], "policies": {label: short(policy) for label, policy in policies.items()}}
    return {**resource, "typed_config": config} if config else resource


def version_of(resource: EnvoyConfig) -> str:
    """Return a content hash as the version, so that it is stable across agent restarts."""
    return hashlib.sha256(_text(_with_digests(resource))).hexdigest()[:16]
