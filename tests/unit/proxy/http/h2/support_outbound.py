"""An outbound HTTP/2 connection between a scripted app and scripted instances."""

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import h2.connection
import h2.events

from proxy.clusters.balancer import Balancer, Instance
from proxy.clusters.cluster import Cluster
from proxy.clusters.h2_pool import Http2Pool
from proxy.errors import ConnectFailed
from proxy.filters.header_edits import HeaderEditsFilter
from proxy.filters.path_rewrite import PathRewriteFilter
from proxy.http.client import Client
from proxy.http.counters import HttpCounters
from proxy.http.exchange import Exchange
from proxy.http.h2.upstream import Http2UpstreamConnection
from proxy.http.manager import ConnectionManager
from proxy.http.options import HttpOptions, OutboundOptions
from proxy.http.pipeline import Filter, Pipeline
from proxy.http.route import PrefixRewrite
from proxy.net.channel import Channel
from proxy.net.memory_budget import MemoryBudget
from proxy.net.tasks import Tasks
from proxy.router.h2 import RoutedHttp2Connection
from proxy.router.route import Destination, HeaderEdits, PlanRoute
from proxy.router.router import Router
from proxy.telemetry.metrics import Metrics
from proxy.telemetry.upstream import UpstreamTelemetry
from raftstate.model.proxy.plan import HeaderChange, ResolverNode
from raftstate.model.proxy.sidecar import Endpoint
from tests.support.promises import PATIENCE_S
from tests.unit.proxy.http.h2.support_inbound import End, Sink


class Aim:
    """Settings of a route, which also rewrites the path and adds a header in each direction."""

    def __init__(self, **settings: Any) -> None:
        self.settings = settings


class _Route(Filter):
    def __init__(self, route: PlanRoute) -> None:
        self.route = route

    def on_request(self, exchange: Exchange) -> None:
        exchange.route = self.route


class _Telemetry(UpstreamTelemetry):
    def __init__(self) -> None:
        super().__init__("db", Metrics(), None)
        self.texts: list[str] = []

    def not_forwarded(self, text: str, routed_to: str = "", *, kind: str = "") -> None:
        self.texts.append(text)


class Fleet(Cluster):
    """Instances ``a``, ``b``, …, picked in this order. It records what is reported about them."""

    def __init__(self, names: str, far: type[End | Sink]) -> None:
        super().__init__("db", Tasks("test"), MemoryBudget())
        self.far = far
        self.balancers = {name: Balancer(random.random) for name in names}
        for name, balancer in self.balancers.items():
            balancer.update([Endpoint("node", "127.0.0.1", 20000, "db", name)])
        self.keys = {key for balancer in self.balancers.values() for key in balancer.instances}
        self.links: dict[str, Http2UpstreamConnection] = {}
        self.ends: dict[str, Any] = {}
        self.down: set[str] = set()
        self.failures: list[tuple[str, str]] = []
        self.silences: list[tuple[str, str]] = []
        self.statuses: list[tuple[str, int]] = []
        self.telemetry = _Telemetry()
        self.refusals = self.telemetry.texts
        self.retried = 0

    @property
    def live(self) -> list[str]:
        """The instance of each attempt in flight."""
        instances = [one for balancer in self.balancers.values() for one in balancer.instances.values()]
        return [one.key.instance for one in instances for _ in range(one.active)]

    def make(self, name: str) -> Http2UpstreamConnection:
        link = Http2UpstreamConnection(on_end=lambda link, error: self.links.pop(name, None) and None)
        end = self.ends[name] = End(client=False) if self.far is End else Sink()
        link.attach(end)
        return link

    def report_unreachable(self, instance: Instance, reason: str) -> None:
        self.failures.append((instance.key.instance, reason))

    def report_no_response(self, instance: Instance, reason: str) -> None:
        self.silences.append((instance.key.instance, reason))

    def report_response(self, instance: Instance, status: int, now: float) -> None:
        self.statuses.append((instance.key.instance, status))

    def count(self, name: str, reason: str = "") -> None:
        self.retried += name == "lictor_retries_total"


class Links(Http2Pool):
    """One link to each instance of a fleet."""

    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self.fleet = fleet

    def ready(self, instance: Instance) -> Http2UpstreamConnection | None:
        return self.fleet.links.get(instance.key.instance)

    async def connect(self, instance: Instance) -> Http2UpstreamConnection:
        await asyncio.sleep(0)
        name = instance.key.instance
        if name in self.fleet.down:
            raise ConnectFailed("refused", f"{name} is down")
        return self.fleet.links.setdefault(name, self.fleet.make(name))


class OutboundSide:
    """The connection manager of an upstream, whose attributes it has, with a router to a fleet."""

    def __init__(self, options: HttpOptions, fleet: Fleet, aim: Aim | None = None) -> None:
        fleet.options = OutboundOptions(replace(options, streams_max=512, resets_max=1024))
        self.router = Router(fleet, fleet.telemetry)
        self.router.protocol, self.router.error, self.router.pools.http2 = "http2", "", Links(fleet)
        self.counters = HttpCounters()
        route = PlanRoute(
            Destination(tuple(fleet.balancers.values()), ResolverNode("db"), "db", "db", ""), HeaderEdits()
        )
        if aim is not None:
            route.rewrites = (PrefixRewrite("/", "/to/"),)
            route.add_header_changes(HeaderChange({"x-asked": "1"}), HeaderChange({"x-answered": "1"}))
            for name, value in aim.settings.items():
                assert hasattr(route, name)
                setattr(route, name, value)
        pipeline = Pipeline([_Route(route), PathRewriteFilter(), HeaderEditsFilter()])
        self.manager = ConnectionManager(fleet.options.http, pipeline)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.router.limits if name in ("in_flight", "pending") else self.manager, name)

    def serve(self, channel: Channel, on_done: Callable[[], None] | None = None) -> RoutedHttp2Connection:
        return RoutedHttp2Connection(self.manager, Client(channel, self.counters, on_close=on_done), self.router)


class Setting:
    def __init__(self, keys: str, aim: Aim | None, far: type[End | Sink], **options: Any) -> None:
        self.fleet = Fleet(keys, far)
        http = HttpOptions(service="db", sweep_s=0.01, **options)
        self.side = OutboundSide(http, self.fleet, aim)
        self.counters = self.side.counters
        self.client: Any = End(client=True) if far is End else Sink()
        self.done = False

        def on_done() -> None:
            self.done = True

        self.side.serve(self.client, on_done)

    async def step(self) -> None:
        """Let all ends exchange what they have until nothing moves."""
        for _ in range(20):
            self.client.push()
            for end in list(self.fleet.ends.values()):
                end.push()
            await asyncio.sleep(0)

    async def request(self, *extra: tuple[str, str], method: str = "POST", end: bool = True) -> int:
        stream_id: int = self.client.conn.get_next_available_stream_id()
        headers = [(":method", method), (":scheme", "http"), (":authority", "db"), (":path", "/a"), *extra]
        self.client.conn.send_headers(stream_id, headers, end_stream=end)
        await self.step()
        return stream_id

    async def stopped(self) -> list[h2.events.StreamReset]:
        """Return the resets that the client got, the first of which comes a while after the response."""
        async with asyncio.timeout(PATIENCE_S):
            while not self.client.of(h2.events.StreamReset):
                await asyncio.sleep(0.005)
                await self.step()
        return self.client.of(h2.events.StreamReset)

    async def answer(self, key: str, status: str = "200", stream_id: int = 0) -> None:
        end = self.fleet.ends[key]
        stream_id = stream_id or end.of(h2.events.RequestReceived)[-1].stream_id
        end.conn.send_headers(stream_id, [(":status", status)], end_stream=True)
        await self.step()

    def statuses(self) -> list[str]:
        return [dict(event.headers)[":status"] for event in self.client.of(h2.events.ResponseReceived)]


@asynccontextmanager
async def setting(
    keys: str = "ab", aim: Aim | None = None, far: type[End | Sink] = End, **options: Any
) -> AsyncIterator[Setting]:
    made = Setting(keys, aim, far, **options)
    try:
        yield made
        assert made.side.in_flight == len(made.fleet.live)
        assert made.side.pending == 0
    finally:
        await made.side.close()
        assert made.fleet.live == []
