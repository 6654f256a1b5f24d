"""The upstreams of a sidecar with their listeners: where its app's own calls begin."""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import socket
import time
from collections.abc import Iterable, Iterator

from proxy.clusters.session_pool import SessionPool
from proxy.config.configuration import LEAVING_S, Configuration
from proxy.errors import PortUnavailable
from proxy.http.options import HttpCounters
from proxy.listeners.ingress import PublicSide
from proxy.listeners.kept_sockets import KeptSockets
from proxy.listeners.local import UpstreamListener
from proxy.listeners.upstream import Upstream
from proxy.net.channel import Channel
from proxy.net.poller import Poller
from proxy.net.tasks import Tasks
from proxy.roles.options import FIRST_UPSTREAM_PORT
from proxy.telemetry.access_log import Observer
from proxy.telemetry.metrics import Labels, Metrics
from proxy.telemetry.tracing import Tracer
from raftstate.model.address import LOOPBACK, is_ip, is_loopback
from raftstate.model.sidecar import SidecarUpstream
from raftstate.model.traffic import CallerCounts, LeftOut

log = logging.getLogger("lictor.proxy")


class Upstreams:
    """All upstreams of one sidecar. Each has a listening socket, which accepts once the upstream is served."""

    def __init__(
        self,
        config: Configuration,
        pool: SessionPool,
        poller: Poller,
        metrics: Metrics,
        tasks: Tasks,
        *,
        observer: Observer | None,
        tracer: Tracer | None,
        shared: bool,
        ticket_keys: bytes = b"",
        sockets: KeptSockets,
    ) -> None:
        """``shared``: whether other processes listen on the same ports; ``ticket_keys``: for a gateway's TLS."""
        self._sockets = sockets
        self._config, self._pool, self._poller, self._metrics, self._tasks = config, pool, poller, metrics, tasks
        self._observer, self._tracer, self._shared, self._ticket_keys = observer, tracer, shared, ticket_keys
        self.by_name: dict[str, Upstream] = {}
        self.troubles: dict[str, str] = {}
        """By upstream: why it has no listener."""
        self._listeners: dict[str, UpstreamListener] = {}
        self._public: list[PublicSide] = []
        """Those of gateways' listeners, and of closed ones that still have clients."""
        self._leaving: list[tuple[float, Upstream]] = []
        """Upstreams that were removed while they had connections, with the time by which these end."""
        self._serving = self._ended = False
        metrics.gauges["lictor_public_certificate_expiry_seconds"] = self._expiries

    def bind(self, name: str, host: str, port: int) -> None:
        """Add an upstream on a port of its own; 0: the first free one. Raises :class:`PortUnavailable`."""
        if name in self._listeners:
            raise PortUnavailable(f"upstream {name} is named twice")
        host = host or LOOPBACK
        sock = self._sockets.bind("upstream", name, host, port, FIRST_UPSTREAM_PORT, shared=self._shared)
        self.adopt(name, sock)
        self._keep()

    def adopt(self, name: str, sock: socket.socket) -> None:
        """Add an upstream on a socket that is listening already."""
        self._listeners[name] = UpstreamListener(sock, self._upstream(name), self._poller)

    def _keep(self) -> None:
        self._sockets.keep("upstream", {name: listener.sock for name, listener in self._listeners.items()})

    def _upstream(self, name: str) -> Upstream:
        """Return the upstream of that name; it is made if there is none."""
        upstream = self.by_name.get(name)
        if upstream is None:
            upstream = self.by_name[name] = Upstream(name, self._config, self._pool, self._metrics, self._tasks)
            upstream.service.observer = self._observer
            upstream.service.tracer = self._tracer
        return upstream

    def connect_copies(self, service: str, client: Channel) -> bool:
        """Serve the client of a request's copy, which is for this service; return whether that can be called."""
        for spec in self._config.upstreams:
            if spec.copies and spec.service == service:
                upstream = self._upstream(spec.name)
                if upstream.service.unavailable():
                    return False
                upstream.serve_http(client, http2=False)
                return True
        return False

    def ports(self) -> dict[str, int]:
        """Return the port of each upstream."""
        return {name: listener.address[1] for name, listener in self._listeners.items()}

    def serve(self) -> None:
        """Accept connections to all upstreams."""
        self._serving = True
        for listener in self._listeners.values():
            listener.serve()

    def update(self, *, serve: bool) -> None:
        """Take the configuration's upstreams. ``serve``: accept connections to those that are new."""
        specs = {spec.name: spec for spec in self._config.upstreams}
        if self._config.upstreams_known and not self._ended:
            self._listen(specs)
        if serve:
            self.serve()
        for spec in self._config.upstreams:
            if spec.copies:
                self._upstream(spec.name)
        me = self._config.self
        gone = [key for name, upstream in self.by_name.items() for key in upstream.update(specs.get(name), me)]
        kept = {key for upstream in self._all() for key in upstream.service.keys}
        for key in gone:
            if key not in kept:
                self._pool.drop(key, f"{key.instance} is no longer an instance of {key.service}")

    def _listen(self, specs: dict[str, SidecarUpstream]) -> None:
        """Have a listener for each upstream, where it is to be. One that is there goes on, whatever it led to."""
        unused: dict[tuple[str, int], UpstreamListener] = {}
        for name, listener in list(self._listeners.items()):
            host, port = listener.address
            if name not in specs or (specs[name].bind_port or port, _host(specs[name])) != (port, host):
                unused[host, port] = self._listeners.pop(name)
        for name in list(self.by_name):
            if name not in specs:
                self._leave(self.by_name.pop(name))
        self.troubles = {}
        missing = [spec for name, spec in specs.items() if name not in self._listeners and not spec.copies]
        for spec in missing:
            if (found := unused.pop((_host(spec), spec.bind_port), None)) is not None:
                self._listeners[spec.name] = found
        for listener in unused.values():
            listener.close()
        for spec in missing:
            if spec.name not in self._listeners:
                self._open(spec)
        for name, listener in self._listeners.items():
            self._lead(listener, specs[name])
        self._keep()

    def _lead(self, listener: UpstreamListener, spec: SidecarUpstream) -> None:
        upstream = self._upstream(spec.name)
        public = listener.public if listener.upstream is upstream else None
        if spec.listener is not None:
            if public is None:
                public = PublicSide(upstream, self._poller, self._metrics, self._ticket_keys)
                self._public.append(public)
            public.update(spec)
        if listener.upstream is not upstream or listener.public is not public:
            listener.lead_to(upstream, public)

    def _open(self, spec: SidecarUpstream) -> None:
        """Listen for an upstream that came after the start, or note why that is not possible."""
        try:
            if self._shared and not spec.bind_port:
                raise PortUnavailable(
                    "it was added without a port, on which workers cannot agree: give it one, or reload the sidecar"
                )
            if spec.listener is None and not is_loopback(_host(spec)):
                raise PortUnavailable(f"{spec.bind_address} is no loopback address, and others could call as the app")
            self.bind(spec.name, _host(spec), spec.bind_port)
        except PortUnavailable as error:
            self.troubles[spec.name] = f"upstream {spec.name} is not served: {error}"
            log.warning("%s", self.troubles[spec.name])

    def _leave(self, upstream: Upstream) -> None:
        """Let the connections of an upstream end that was removed."""
        upstream.drain()
        self._leaving.append((asyncio.get_running_loop().time() + LEAVING_S, upstream))

    def _all(self) -> list[Upstream]:
        return [*self.by_name.values(), *(upstream for _, upstream in self._leaving)]

    def block_if_revoked(self) -> None:
        """End all calls, and refuse new ones, while our own identity is revoked."""
        material = self._config.material
        reason = self._config.revoked.reason(material.identity) if material else ""
        for upstream in self._all():
            upstream.service.blocked = f"our own identity is revoked: {reason}" if reason else ""
            if reason:
                _cut_all(upstream, upstream.service.blocked)

    def tick(self, now: float, *, sweep: bool) -> None:
        """Run what is due by time; ``sweep``: also free what has not been used for long."""
        for public in self._public:
            public.tick()
        for due, upstream in self._leaving:
            if now >= due:
                _cut_all(upstream, f"{upstream.name} is no longer an upstream")
        self._leaving = [one for one in self._leaving if one[1].service.connections]
        for upstream in self._all():
            upstream.tick(now)
            if sweep:
                upstream.sweep()
        if sweep and self._public:
            listening = [listener.public for listener in self._listeners.values()]
            self._public = [public for public in self._public if public in listening or public.busy]
        if sweep and self.troubles:
            self.update(serve=self._serving)

    def trouble(self) -> Iterator[str]:
        """Yield why upstreams have no listener, and what is wrong with the certificates of those that listen."""
        yield from self.troubles.values()
        for listener in self._listeners.values():
            if listener.public is not None and listener.public.trouble:
                yield listener.public.trouble

    def _expiries(self) -> Iterator[tuple[Labels, float]]:
        """Yield when the certificates expire that gateways' listeners show."""
        for name, listener in self._listeners.items():
            if listener.public is not None and listener.public.certificates is not None:
                for host, expires_s in listener.public.certificates.expiries:
                    yield (("listener", name), ("host", host)), expires_s

    def drain(self) -> None:
        """Accept no more connections, and let those that live end."""
        self._stop_accepting()
        for upstream in self._all():
            upstream.drain()

    def retire(self) -> None:
        """Leave new connections to the next process, which listens at the same sockets."""
        self._stop_accepting()
        for upstream in self._all():
            upstream.retire()

    def close(self) -> None:
        """Close all sockets and connections at once. Idempotent."""
        self._stop_accepting()
        for public in self._public:
            public.close()
        for upstream in self._all():
            _cut_all(upstream, "the sidecar is stopping")

    def _stop_accepting(self) -> None:
        self._serving, self._ended = False, True
        for listener in self._listeners.values():
            listener.close()
        self._listeners.clear()

    def live_calls(self) -> int:
        """Return the number of connections of the app that have not ended."""
        return sum(len(upstream.service.connections) for upstream in self._all())

    def refusals(self) -> list[tuple[CallerCounts, ...]]:
        """Return the counts of the app's calls that were sent nowhere."""
        return [upstream.service.refusals.report() for upstream in self.by_name.values()]

    def left_out(self) -> list[LeftOut]:
        """Return the instances that get no calls for a while, because they failed."""
        now, at = asyncio.get_running_loop().time(), time.time()
        return [one for upstream in self.by_name.values() for one in upstream.service.left_out(now, at)]

    def http_counters(self) -> Iterable[tuple[Labels, HttpCounters]]:
        """Yield the counters of the app's HTTP requests, by upstream."""
        source = self._config.self.service if self._config.self else ""
        for upstream in self.by_name.values():
            destination = upstream.service.spec.service if upstream.service.spec else ""
            pair = (("direction", "outbound"), ("source", source), ("destination", destination or upstream.name))
            if upstream.service.http_counters.latency_count:
                yield pair, upstream.service.http_counters

    def describe(self) -> list[dict[str, object]]:
        """Return the upstreams with the state of their instances."""
        now = asyncio.get_running_loop().time()
        return [
            {
                "upstream": upstream.name,
                "service": upstream.service.spec.service if upstream.service.spec else "",
                "error": upstream.service.unavailable(),
                "connections": len(upstream.service.connections),
                "panicking": any(balancer.panicking for balancer in upstream.service.balancers.values()),
                "instances": [
                    {
                        "target": target,
                        "instance": instance.key.instance,
                        "address": f"{instance.key.address}:{instance.key.port}",
                        "healthy": instance.endpoint.healthy,
                        "weight": instance.endpoint.weight,
                        "active": instance.active,
                        "failures": instance.failures,
                        "ejected_for_s": round(max(0.0, instance.ejected_until - now), 3),
                    }
                    for target, balancer in upstream.service.balancers.items()
                    for instance in balancer.instances.values()
                ],
            }
            for upstream in self.by_name.values()
        ]


def _host(spec: SidecarUpstream) -> str:
    """Return the IP address on which an upstream is to listen, as a socket says it."""
    if spec.bind_address in ("", "localhost"):
        return LOOPBACK
    return str(ipaddress.ip_address(spec.bind_address)) if is_ip(spec.bind_address) else spec.bind_address


def _cut_all(upstream: Upstream, reason: str) -> None:
    for connection in list(upstream.service.connections):
        connection.cut(reason)
