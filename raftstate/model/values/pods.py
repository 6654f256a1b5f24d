"""How Kubernetes pods and synced Services appear in the catalog and on ACL tokens."""

from collections.abc import Mapping

from raftstate.model.wire import Wire

CLUSTER_META, NAMESPACE_META, POD_META, POD_UID_META = "k8s-cluster", "k8s-namespace", "pod-name", "pod-uid"
"""Keys of an instance's metadata. Only an instance that a pod has registered itself has the UID."""
SERVICE_META = "k8s-service"
"""The key for the Service from which an instance was synced."""
PODS_WARNING, API_WARNING, SYNC_WARNING, INJECTOR_WARNING = "pods", "kubernetes", "catalog-sync", "injector"
"""Names of node warnings: pods that cannot join, an unreachable API server, what cannot be synced, and an injector
that is down. The first is ``pods:SERVICE`` for the pods of one service."""
CLUSTER_IP_WARNING = "cluster-ips"
"""The name of the node warning about Services whose calls cannot reach the pods that they select."""
READY_CHECK = "_pod_ready:"
"""ID prefix of the check that follows a pod's readiness. While it is critical, the instance gets no mesh calls."""
SYNC_PREFIX = "k8s-sync-"
"""With a cluster's name, this is the external node of its synced Services, and the service of its sync processes."""
SIDECAR_CONTAINER = "lictor-sidecar"


class BoundPod(Wire, frozen=True):
    """The pod whose login created an ACL token. The token is deleted with the pod, or with its node."""

    uid: str
    node: str
    """The catalog node of the pod's agent."""


def auth_method_of(cluster: str) -> str:
    """Return the name of a cluster's auth method, which its join token and the policy of its sync share."""
    return f"k8s-{cluster}"


def object_of(meta: Mapping[str, str]) -> tuple[str, ...]:
    """Return the kind, namespace and name of an instance's pod, or else of its Service; empty if it has neither."""
    kind, key = ("pod", POD_META) if POD_META in meta else ("service", SERVICE_META)
    return (kind, meta[NAMESPACE_META], meta[key]) if all(map(meta.get, (CLUSTER_META, NAMESPACE_META, key))) else ()
