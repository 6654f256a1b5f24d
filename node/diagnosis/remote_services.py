"""Services in other clusters, which the diagnosis names ``api@dc2`` or ``api@eu.peer``."""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Any

from node.diagnosis.objects import SERVICE, DeclaredObject, failing
from node.mesh.instance_status import Reason
from node.mesh.older import Entries
from raftstate.chain.kinds.service_resolver import SERVICE_RESOLVER
from raftstate.model.clusters import describe_cluster, split_qualified_name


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
        "check the name and the link: lictor status; the leader logs why it rejects a cluster's roots",
    )


def remote_service(name: str, trusted: Container[str], needed_by: str, level: int) -> DeclaredObject:
    """Return a remote service's state. Its instances are diagnosed in its own cluster."""
    cluster = split_qualified_name(name)[1]
    if cluster in trusted:
        return DeclaredObject(SERVICE, name)
    reason = not_trusted(cluster)
    text = f"{name} cannot be called: {reason.text}; {needed_by}"
    return DeclaredObject(SERVICE, name, failing("not-registered", text, reason.remedy, level, service=name))
