"""What the catalog sync of a Kubernetes cluster may write without ``service:write``, which includes certificates.

Its token has write access to both the node and the service ``k8s-sync-CLUSTER``.
"""

from msgspec.structs import replace

from node.backend.acl.permissions import Permission, node_write, service_write
from raftstate.model.rows.catalog import ServiceInstance
from raftstate.model.values.pod_identity import is_pod_identity
from raftstate.model.values.pods import SYNC_PREFIX


def is_plain(row: ServiceInstance) -> bool:
    """Whether an instance neither takes calls from the mesh nor claims a virtual address or a pod's identity."""
    return not (row.kind or row.proxy or row.connect_native or row.tagged_addresses or is_pod_identity(row.service))


def or_catalog_sync(permissions: list[Permission], node: str) -> list[Permission]:
    """Return permissions for a write to a node, which catalog sync has too if the node is its own."""
    if not node.startswith(SYNC_PREFIX):
        return permissions
    both = (node_write(node), service_write(node))
    return [replace(permission, alternative=own) for permission in permissions for own in both]
