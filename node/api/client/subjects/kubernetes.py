"""What the catalog knows about Kubernetes clusters."""

from node.api.client.subject import Read, Subject, quote
lazy from node.api.client.results import AddressRow, KubernetesCluster, PodSummary, ServiceSummary

KUBERNETES_SERVICES_PATH = "/v1/internal/kubernetes/services"
CLUSTER_IPS_PATH = "/v1/internal/service-cluster-ips"


class Kubernetes(Subject):
    """``api.kubernetes``."""

    def clusters(self) -> Read[list[KubernetesCluster]]:
        """The clusters, with their namespaces."""
        return self._read("/v1/internal/kubernetes/clusters")

    def pods(self, cluster: str) -> Read[list[PodSummary]]:
        """A cluster's pods in the mesh."""
        return self._read(f"/v1/internal/kubernetes/pods/{quote(cluster)}")

    def virtual_addresses(self) -> Read[list[AddressRow]]:
        """Each service's virtual IP, and the ClusterIPs that are routed to it."""
        return self._read("/v1/internal/service-virtual-ips")

    def services(self) -> Read[list[ServiceSummary]]:
        """The Services of all clusters."""
        return self._read(KUBERNETES_SERVICES_PATH)
