"""The fields of Kubernetes objects that Lictor reads. Source: the Kubernetes API reference."""

from msgspec import Struct, field

Key = tuple[str, str]
"""An object's namespace and name."""


class Fields(Struct, frozen=True, omit_defaults=True, rename="camel"):
    """Base of all these types."""


class Metadata(Fields, frozen=True):
    name: str = ""
    namespace: str = ""
    uid: str = ""
    resource_version: str = ""
    creation_timestamp: str | None = None
    deletion_timestamp: str | None = None
    labels: dict[str, str] = {}
    annotations: dict[str, str] = {}


class Object(Fields, frozen=True):
    """Any object."""

    metadata: Metadata = field(default_factory=Metadata)

    @property
    def key(self) -> Key:
        return self.metadata.namespace, self.metadata.name


class Port(Fields, frozen=True):
    """A port of a Service or an EndpointSlice."""

    name: str = ""
    port: int = 0
    protocol: str = "TCP"
    node_port: int = 0
    target_port: int | str = 0


class ClientIpConfig(Fields, frozen=True):
    timeout_seconds: int = 10800


class AffinityConfig(Fields, frozen=True):
    client_ip: ClientIpConfig = field(default=ClientIpConfig(), name="clientIP")


class ServiceSpec(Fields, frozen=True):
    type: str = "ClusterIP"
    ports: tuple[Port, ...] = ()
    cluster_ips: tuple[str, ...] = field(default=(), name="clusterIPs")
    external_ips: tuple[str, ...] = field(default=(), name="externalIPs")
    selector: dict[str, str] = {}
    publish_not_ready_addresses: bool = False
    session_affinity: str = "None"
    session_affinity_config: AffinityConfig = AffinityConfig()


class Ingress(Fields, frozen=True):
    ip: str = ""
    hostname: str = ""


class LoadBalancer(Fields, frozen=True):
    ingress: tuple[Ingress, ...] = ()


class ServiceStatus(Fields, frozen=True):
    load_balancer: LoadBalancer = LoadBalancer()


class Service(Object, frozen=True):
    spec: ServiceSpec = field(default_factory=ServiceSpec)
    status: ServiceStatus = ServiceStatus()


class Conditions(Fields, frozen=True):
    ready: bool | None = None
    """None means ready."""


class Reference(Fields, frozen=True):
    kind: str = ""
    name: str = ""
    uid: str = ""


class Endpoint(Fields, frozen=True):
    addresses: tuple[str, ...]
    conditions: Conditions = Conditions()
    node_name: str = ""
    target_ref: Reference = Reference()


class EndpointSlice(Object, frozen=True):
    address_type: str = ""
    endpoints: tuple[Endpoint, ...] | None = None
    ports: tuple[Port, ...] | None = None

    @property
    def service(self) -> Key:
        return self.metadata.namespace, self.metadata.labels.get(SERVICE_LABEL, "")


SERVICE_LABEL = "kubernetes.io/service-name"


class NodeAddress(Fields, frozen=True):
    type: str
    address: str


class NodeStatus(Fields, frozen=True):
    addresses: tuple[NodeAddress, ...] = ()


class Node(Object, frozen=True):
    status: NodeStatus = NodeStatus()

    @property
    def address(self) -> str:
        """Its internal IP address, else its external one."""
        addresses = {item.type: item.address for item in reversed(self.status.addresses)}
        return addresses.get("InternalIP") or addresses.get("ExternalIP", "")


class StateDetails(Fields, frozen=True):
    reason: str = ""
    message: str = ""
    exit_code: int = 0


class ContainerState(Fields, frozen=True):
    waiting: StateDetails | None = None
    terminated: StateDetails | None = None


class ContainerStatus(Fields, frozen=True):
    name: str
    ready: bool = False
    started: bool = False
    state: ContainerState = ContainerState()
    last_state: ContainerState = ContainerState()


class PodCondition(Fields, frozen=True):
    type: str
    status: str
    reason: str = ""
    message: str = ""


class PodIp(Fields, frozen=True):
    ip: str


class PodStatus(Fields, frozen=True):
    phase: str = ""
    conditions: tuple[PodCondition, ...] = ()
    init_container_statuses: tuple[ContainerStatus, ...] = ()
    container_statuses: tuple[ContainerStatus, ...] = ()
    pod_ips: tuple[PodIp, ...] = field(default=(), name="podIPs")


class Variable(Fields, frozen=True):
    name: str
    value: str = ""


class ContainerPort(Fields, frozen=True):
    container_port: int
    name: str = ""
    protocol: str = "TCP"


class Container(Fields, frozen=True):
    ports: tuple[ContainerPort, ...] = ()


class InitContainer(Container, frozen=True):
    name: str = ""
    env: tuple[Variable, ...] = ()
    restart_policy: str = ""


class PodSpec(Fields, frozen=True):
    init_containers: tuple[InitContainer, ...] = ()
    containers: tuple[Container, ...] = ()
    service_account_name: str = "default"


class Pod(Object, frozen=True):
    spec: PodSpec = PodSpec()
    status: PodStatus = PodStatus()


class Secret(Object, frozen=True):
    data: dict[str, bytes] = {}
