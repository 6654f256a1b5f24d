"""Services in other clusters, which the diagnosis names ``api@dc2`` or ``api@eu.peer``."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from typing import Any

from msgspec.structs import replace

from node.diagnosis.call_facts import Facts
from node.diagnosis.evidence import ProxyState
from node.diagnosis.instance_status import InstanceStatus, Reason
from node.diagnosis.objects import SERVICE, DeclaredObject, failing
from node.traffic.older import Entries
from raftstate.chain.kinds.service_resolver import SERVICE_RESOLVER
from raftstate.model.clusters import describe_cluster, peer_of, split_qualified_name


def without_local_datacenter(entries: Entries, datacenter: str) -> Entries:
    """Return the entries without the resolvers' references to the local datacenter, which select no other cluster."""

    def strip(value: Any, key: str = "") -> Any:
        if isinstance(value, Mapping):
            return {name: strip(item, name) for name, item in value.items()}
        if isinstance(value, list | tuple):
            return [strip(item, key) for item in value]
        return "" if key in ("Datacenter", "Datacenters") and str(value).lower() == datacenter.lower() else value

    return {
        key: strip({**entry, "Name": key[1]}) if key[0] == SERVICE_RESOLVER.name else entry
        for key, entry in entries.items()
    }


def not_trusted(cluster: str) -> Reason:
    """Describe a cluster whose mesh roots are not stored."""
    return Reason(
        "certificate",
        f"{describe_cluster(cluster)} is not linked with this cluster, or its mesh roots have not been accepted",
        "check the name and the link: lictor status; the leader logs why it rejects a cluster's roots. Mesh calls "
        "cannot reach a cluster that still runs Consul",
    )


def remote_service(name: str, trusted: Container[str], needed_by: str, level: int) -> DeclaredObject:
    """Return a remote service's state. Its instances are diagnosed in its own cluster."""
    cluster = split_qualified_name(name)[1]
    if cluster in trusted:
        return DeclaredObject(SERVICE, name)
    reason = not_trusted(cluster)
    text = f"{name} cannot be called: {reason.text}; {needed_by}"
    remedy = reason.remedy
    if peer := peer_of(cluster):
        remedy += f". Peerings are not replicated: each datacenter that uses this entry needs its own, named {peer}"
    return DeclaredObject(SERVICE, name, failing("not-registered", text, remedy, level, service=name))


def unreported_calls(proxies: Iterable[ProxyState]) -> list[str]:
    """Return the upstreams from an Envoy to another cluster, of whose calls this cluster has no reports."""
    return sorted(
        {
            f"{proxy.service} to {upstream.service}"
            for proxy in proxies
            if proxy.ready and not proxy.reports_calls and proxy.dependencies is not None
            for upstream in proxy.dependencies.upstreams
            if split_qualified_name(upstream.service)[1]
        }
    )


def with_older_proxies(facts: Facts, proxies: Iterable[ProxyState]) -> Facts:
    """Mark the instances that cannot make or accept these calls between clusters, and list such callers last."""
    if not any(item.cluster for item in (*facts.callers, *facts.callees)):
        return facts
    older = {
        (proxy.node, proxy.instance)
        for proxy in proxies  # only an older agent omits ``connected``
        if proxy.connected is None or (proxy.dependencies is not None and proxy.dependencies.local_only)
    }

    def marked(instances: Iterable[InstanceStatus]) -> list[InstanceStatus]:
        return [replace(item, local_only=(item.node, item.id) in older) for item in instances]

    if facts.is_remote:
        return replace(facts, callers=tuple(sorted(marked(facts.callers), key=lambda item: item.local_only)))
    return replace(facts, callees=tuple(marked(facts.callees)))
