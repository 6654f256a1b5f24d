"""The inbound side of one service: its authorizer, HTTP pipeline, cluster and counters."""

import asyncio
import time
from collections.abc import Callable, Iterable
from typing import Final

from proxy.admission.authorizer import Authorizer
from proxy.admission.external_http import ExternalHttp
from proxy.admission.http import AppHttp
from proxy.admission.traffic import InboundTraffic
from proxy.clusters.app_channel import AppChannel
from proxy.clusters.external.connector import ExternalConnector
from proxy.clusters.local_app import ServiceCluster
from proxy.config.configuration import Configuration
from proxy.filters.chain import build_pipeline
from proxy.filters.context import FilterContext
from proxy.http.manager import ConnectionManager
from proxy.http.options import (
    HEAD_BYTES_ALLOWANCE,
    HEAD_BYTES_MAX,
    HEADER_COUNT_ALLOWANCE,
    REQUEST_HEADERS_MAX,
    HttpOptions,
)
from proxy.net.channel import Channel
from proxy.net.memory_budget import MemoryBudget
from proxy.net.poller import Poller
from proxy.net.tasks import Tasks
from proxy.router.mirror import Mirrors
from proxy.router.router import Router
from proxy.telemetry.access_log import Observer
from proxy.telemetry.metrics import Metrics, PairStats
from proxy.telemetry.tracing import Tracer
from raftstate.model.proxy.plan import HTTP_PROTOCOLS
from raftstate.model.proxy.request_tests import MirrorCounts
from raftstate.model.proxy.settings import ProxySettings
from raftstate.model.proxy.traffic import CallerCounts

APP_CONNECT_TIMEOUT_S: Final = 5.0
ABANDONED_S: Final = 1.0
"""If the caller has half-closed, a request counts as failed after this long without a response."""


class AppService:
    """State shared by all calls to the local app, or to one external service."""

    def __init__(
        self,
        config: Configuration,
        cluster: ServiceCluster,
        metrics: Metrics,
        tasks: Tasks,
        poller: Poller,
        traffic: InboundTraffic | None = None,
    ) -> None:
        """``traffic``: the counters of the app's default port, which its other ports share."""
        self.tasks = tasks
        self.poller = poller
        self.traffic = traffic or InboundTraffic(config, metrics)
        self.authorizer = Authorizer(config, self.traffic.callers, metrics)
        self.cluster = cluster
        self.is_external = not cluster.in_mesh
        self.app_connections: set[AppChannel] = set()
        """Open connections to the cluster. Some outlive their calls until the app closes its side."""
        self.memory = MemoryBudget()
        """The creator sets ``memory``, ``tracer``, ``mirrors`` and ``router_of`` before the first call."""
        self.tracer: Tracer | None = None
        self.mirrors: Mirrors | None = None
        self.router_of: Callable[[str], Router | None] | None = None
        self.existing_http: AppHttp | None = None
        """The same object as :attr:`http`, but None until that property is first used."""
        self._settings = ProxySettings()
        self._settings_source: object = None
        self._config = config
        self._metrics = metrics

    @property
    def name(self) -> str:
        """The service's name."""
        return self._config.self.service if self._config.self is not None else ""

    @property
    def port_name(self) -> str:
        """The named port that it stands for; empty if the app has none."""
        return self._config.self.port_name if self._config.self is not None else ""

    @property
    def has_external_authz(self) -> bool:
        """Whether a connection that is not served as HTTP would avoid external authorization."""
        me = self._config.self
        return me is not None and bool(me.external_authz) and me.protocol in HTTP_PROTOCOLS

    @property
    def settings(self) -> ProxySettings:
        """The proxy's settings, which are resolved again only after a change."""
        me = self._config.self
        if me is not self._settings_source and me is not None:
            self._settings_source = me
            self._settings = me.settings
        return self._settings

    @property
    def connect_timeout_s(self) -> float:
        """How long the app may take to accept a connection; Consul's ``LocalConnectTimeoutMs``."""
        return self.settings.local_connect_timeout_ms / 1000 or APP_CONNECT_TIMEOUT_S

    @property
    def request_timeout_s(self) -> float:
        """How long the app may take to respond, or 0 for no limit; Consul's ``LocalRequestTimeoutMs``."""
        return self.settings.local_request_timeout_ms / 1000

    async def connect(self, cluster: ServiceCluster, stats: PairStats, peer: Channel) -> AppChannel:
        """Return a connection to ``cluster`` whose data goes to ``peer``, without a time limit. Raises OSError."""
        waiter = asyncio.get_running_loop().create_future()
        app = AppChannel(stats, self.app_connections, waiter=waiter)
        app.peer = peer
        cluster.connect(app)
        try:
            await waiter
        except asyncio.CancelledError:
            app.abort()
            raise
        return app

    # HTTP

    @property
    def http(self) -> AppHttp:
        """The service's HTTP connections, set up on first use."""
        http = self.existing_http
        if http is None:
            manager, cluster = ConnectionManager(HttpOptions(), memory=self.memory), self.cluster
            if isinstance(cluster, ExternalConnector):
                http = ExternalHttp(manager, cluster, self.tasks, self._metrics)
            else:
                http = AppHttp(manager)
            self.existing_http = http
            self.configure_http()
        return http

    def observe(self, observer: Observer | None) -> None:
        """Replace the observer of finished calls."""
        self.traffic.observer = observer
        self.configure_http()

    def configure_http(self) -> None:
        """Build the HTTP options and the pipeline from the current configuration."""
        config, me = self._config, self._config.self
        if self.mirrors is not None:
            self.mirrors.configure(config.tests)
        if self.existing_http is None:
            return
        manager, service = self.existing_http.manager, me.service if me is not None else ""
        options = HttpOptions(
            service=service,
            head_bytes_max=HEAD_BYTES_MAX + HEAD_BYTES_ALLOWANCE,
            header_count_max=REQUEST_HEADERS_MAX + HEADER_COUNT_ALLOWANCE,
            response_timeout_s=self.request_timeout_s,
            dial_timeout_s=self.connect_timeout_s,
        )
        self.existing_http.configure(options)
        if me is not None:
            self.existing_http.use_app_address(me)
        context = FilterContext(
            service,
            me,
            authorizer=self.authorizer,
            claim_headers=config.claim_headers,
            trust=config.trust,
            limiter=config.limiter,
            tests=config.tests,
            on_fault=self._count_fault,
            mirrors=self.mirrors,
            router_of=self.router_of,
            identifies_caller=self.cluster.in_mesh,
            tracer=self.tracer,
            observer=self.traffic.observer,
            on_rejected=self.traffic.rate_limited,
        )
        manager.pipeline = build_pipeline(context)

    def _count_fault(self, source: str) -> None:
        self._metrics.count("lictor_http_faults_total", direction="inbound", source=source, destination=self.name)

    # Reports

    @property
    def config_error(self) -> str:
        """Which part of the configuration cannot be applied, and why; empty if there is no error."""
        me = self._config.self
        if self._config.limiter is None or me is None or not me.local_port or me.protocol in HTTP_PROTOCOLS:
            return ""  # an instance without a port is a gateway, or accepts no calls
        if any(port.protocol in HTTP_PROTOCOLS for port in me.ports):
            return ""
        return f"rate limits are not applied: {me.service_id} has protocol {me.protocol}; set http, http2 or grpc"

    def diagnose(self, source: str) -> str:
        """Return the likely cause of the error responses sent to the caller ``source``; empty if none is known."""
        counters = self.traffic.requests.get(source)
        problem = self.cluster.diagnose(counters.requests) if counters is not None else ""
        return problem or self.traffic.last_bad_response(source)

    def mirrored(self) -> tuple[MirrorCounts, ...]:
        """Return the outcomes of mirrored requests, by service."""
        return self.mirrors.counts() if self.mirrors is not None else ()

    def report(self, other_ports: Iterable[AppService] = ()) -> tuple[CallerCounts, ...]:
        """Return the counts of calls by calling service."""
        abandoned: dict[str, int] = {}
        open_bytes: dict[PairStats, int] = {}
        for service in (self, *other_ports):
            service._count_abandoned(abandoned)
            for app in service.app_connections:
                open_bytes[app.stats] = open_bytes.get(app.stats, 0) + app.received + app.sent
        return self.traffic.report(abandoned, open_bytes)

    def _count_abandoned(self, abandoned: dict[str, int]) -> None:
        since = time.monotonic() - ABANDONED_S  # some callers half-close right after sending a request
        for app in self.app_connections:
            if app.http_counter is not None and (count := app.unanswered(since)):
                abandoned[app.http_counter.source] = abandoned.get(app.http_counter.source, 0) + count
        if self.existing_http is not None:
            for source in self.existing_http.abandoned(since):
                abandoned[source] = abandoned.get(source, 0) + 1
