"""The HTTP connections from the mesh to one external service, and the router that they share."""

from typing import override

from proxy.admission.http import AppHttp
from proxy.clusters.external.cluster import ExternalCluster
from proxy.clusters.external.connector import ExternalConnector
from proxy.http.manager import ConnectionManager
from proxy.http.options import HttpOptions, OutboundOptions
from proxy.net.tasks import Tasks
from proxy.router.external import EgressClient, EgressHttp1Connection, EgressHttp2Connection
from proxy.router.router import Router
from proxy.telemetry.metrics import Metrics
from proxy.telemetry.upstream import UpstreamTelemetry


class ExternalHttp(AppHttp):
    """Routes requests that have passed the inbound filters. Created for the service's first HTTP call."""

    def __init__(
        self, manager: ConnectionManager, connector: ExternalConnector, tasks: Tasks, metrics: Metrics
    ) -> None:
        super().__init__(manager)
        self.cluster = ExternalCluster(connector, tasks, manager.memory, metrics)
        # The requests are counted as inbound, so the router's outbound counters are not exported.
        self._router = Router(self.cluster, UpstreamTelemetry(self.cluster.name, Metrics(), None))
        self._router.error = ""
        self._router.protocol = "http2"  # requests keep their version: nothing is translated

    @override
    def configure(self, options: HttpOptions) -> None:
        super().configure(options)
        self.cluster.options = OutboundOptions(options)

    def route(self, client: EgressClient) -> None:
        """Serve a client through the router."""

        def on_detected(http2: bool) -> None:
            (EgressHttp2Connection if http2 else EgressHttp1Connection)(self.manager, client, self._router)

        self._detect(client, on_detected)

    def tick(self, now: float) -> None:
        """Close connections that are stale, or have been idle for too long. Called every second."""
        self.cluster.tick(now)
        self._router.pools.tick(now)
        self._router.sweep(set())
