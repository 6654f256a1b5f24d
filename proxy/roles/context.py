"""The resources that the roles (sidecar, ingress gateway, terminating gateway) of one process share."""

from proxy.admission.calls import InboundCalls
from proxy.admission.service import AppService
from proxy.admission.traffic import InboundTraffic
from proxy.clusters.local_app import ServiceCluster
from proxy.clusters.session_pool import SessionPool
from proxy.config.configuration import Configuration
from proxy.listeners.ports import ListenerPorts
from proxy.listeners.socket_store import SocketStore
from proxy.net.memory_budget import MemoryBudget
from proxy.net.poller import Poller
from proxy.net.tasks import Tasks
from proxy.roles.options import SidecarOptions
from proxy.roles.upstreams import Upstreams
from proxy.router.mirror import Mirrors
from proxy.telemetry.calls import CallTelemetry
from proxy.telemetry.metrics import Metrics
lazy from proxy.listeners.namespace_sockets import NamespaceSockets
lazy from proxy.net.namespace import NamespaceLink


class ProxyContext:
    """Configuration, I/O resources, telemetry, ports and upstreams."""

    def __init__(self, options: SidecarOptions, sockets: SocketStore) -> None:
        """Raises :class:`ProxyError` if the access log cannot be opened."""
        self.options = options
        self.sockets = sockets
        self.config = Configuration()
        self.metrics = Metrics()
        self.tasks = Tasks("sidecar")
        self.telemetry = CallTelemetry(options, self.config, self.tasks)
        self.memory = MemoryBudget(options.buffer_bytes)
        self.poller = Poller(self.memory)
        self.pool = SessionPool(self.metrics, self.tasks, memory=self.memory, poller=self.poller)
        self.namespace = NamespaceLink(options.namespace_fd) if options.namespace_fd >= 0 else None
        """The app's network, if it is not this process's."""
        self.pool.app_namespace = self.namespace
        upstream_sockets = sockets if self.namespace is None else NamespaceSockets(self.namespace, options.worker)
        self.ports = ListenerPorts(
            upstream_sockets, self.poller, shared=options.shared, standby_ports=options.standby_ports
        )
        self.upstreams = Upstreams(self.config, self.pool, self.metrics, self.tasks, self.telemetry)

    def new_admission(
        self, config: Configuration, cluster: ServiceCluster, traffic: InboundTraffic | None = None
    ) -> InboundCalls:
        """Return the admission control for mesh calls to the service that ``config`` describes."""
        service = AppService(config, cluster, self.metrics, self.tasks, self.poller, traffic)
        service.tracer, service.memory = self.telemetry.tracer, self.memory
        service.mirrors = Mirrors(self.upstreams.mirror_target)
        service.router_of = self.upstreams.router_of
        service.observe(self.telemetry.inbound)
        return InboundCalls(config, service, self.metrics)
