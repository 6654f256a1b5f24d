"""The sidecar, put together; read from top to bottom.

Outbound: app -> upstream's listener (:mod:`proxy.listeners.mesh`) -> instance chosen (:mod:`proxy.clusters.balancer`)
          -> session to its sidecar (:mod:`proxy.clusters.session_pool`) -> stream (:mod:`proxy.listeners.upstream`)
Inbound:  public listener (:mod:`proxy.listeners.mesh`) -> handshake and peer's identity (:mod:`proxy.identity`)
          -> session -> stream -> intention (:mod:`proxy.authz`) -> app (:mod:`proxy.admission.calls`)

All of it follows the stream of :class:`SidecarUpdate`; each update touches only what it changes.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress

import msgspec

from proxy.admission import callers
from proxy.admission.calls import InboundCalls
from proxy.admission.service import AppService
from proxy.clusters.session_pool import SessionPool
from proxy.config import configuration as sections
from proxy.config.configuration import Configuration
from proxy.config.stream import follow_until
from proxy.errors import PortUnavailable, ProxyError
from proxy.http import metrics as http_metrics
from proxy.http.options import HttpCounters
from proxy.limits.rate_limiter import RequestLimiter
from proxy.listeners.exposed import ExposedPaths
from proxy.listeners.kept_sockets import KeptSockets
from proxy.listeners.mesh import PublicListener
from proxy.logs.line_writer import DROPPED, dropped_lines
from proxy.mux.flow import MemoryBudget
from proxy.net.malloc import keep_freed_memory, tune_collector
from proxy.net.poller import Poller
from proxy.net.tasks import Tasks
from proxy.roles.options import FIRST_PUBLIC_PORT, BoundPorts, SidecarOptions, bind_admin
from proxy.roles.terminating_gateway import OutsideServices
from proxy.roles.upstreams import Upstreams
from proxy.telemetry.access_log import AccessLog, Observer, all_of
from proxy.telemetry.admin import AdminServer
from proxy.telemetry.metrics import Labels, Metrics
from proxy.telemetry.span_export import REASONS, SpanExporter
from proxy.telemetry.tap import CallTap, Take
from proxy.telemetry.tracing import Tracer
from raftstate.model.address import host_port
from raftstate.model.intention import AUDIT
from raftstate.model.outside import OutsideState
from raftstate.model.request_limits import Demand
from raftstate.model.request_tests import CopyCounts
from raftstate.model.sidecar import SidecarUpdate, settings_of
from raftstate.model.traffic import CallerCounts, LeftOut, Tap

log = logging.getLogger("lictor.proxy")

_TICK_S = 1.0
DRAIN_POLL_S = 0.02
GOAWAY_TIMEOUT_S = 2.0
"""How long callers' sidecars may take to acknowledge a GOAWAY."""
LAST_CALLS_S = 1.0
"""How long before the end of a drain the app can begin its last calls: those that it has begun may end."""
RETIRES_S = 15.0
"""How long idle HTTP connections of the app stay open for their next request once another process has taken over."""
_TICKS_PER_SWEEP = 30


class Sidecar:
    """One sidecar: ``await bind()``, then ``await run(updates)``; ``drain`` and ``close`` end it."""

    def __init__(self, options: SidecarOptions, sockets: KeptSockets | None = None) -> None:
        """``sockets``: what the last process has left, and the next one gets."""
        self.options = options
        self.sockets = sockets or KeptSockets()
        self.config = Configuration()
        self.metrics = Metrics()
        self.draining = False
        self._tasks = Tasks("sidecar")
        self._memory = MemoryBudget(options.buffer_bytes)
        self._poller = Poller()
        self._pool = SessionPool(self.metrics, self._tasks, memory=self._memory, poller=self._poller)
        self._inbound = InboundCalls(self.config, self.metrics, self._tasks, self._poller)
        self._log: AccessLog | None = None
        self._spans: SpanExporter | None = None
        self._observer = self._make_observer()
        self._tap: CallTap | None = None
        self._tracer = Tracer(self.options.otlp_sample) if self._spans is not None else None
        self._prepare(self._inbound.service)
        self._outside = OutsideServices(self._inbound, self.metrics, self._tasks, self._poller, self._prepare)
        self._public: PublicListener | None = None
        self.upstreams = Upstreams(
            self.config,
            self._pool,
            self._poller,
            self.metrics,
            self._tasks,
            observer=self._observer,
            tracer=self._tracer,
            shared=options.shared,
            ticket_keys=options.ticket_keys,
            sockets=self.sockets,
        )
        self._inbound.service.connect_copies = self.upstreams.connect_copies
        self._exposed = ExposedPaths(self.config, self._inbound.service, self.sockets, shared=options.shared)
        self._admin: AdminServer | None = None
        self._drained = asyncio.Event()
        self._running = False
        self._app_runs = False
        """Whether the app may still call its upstreams while the sidecar drains."""
        self._draining_task: asyncio.Task[None] | None = None
        self._place: tuple[str, int] | None = None
        """Where the registration says that we listen."""
        self._trouble = ""

    def _prepare(self, service: AppService) -> None:
        service.observer = all_of(self._observer, self._tap.observe if self._tap is not None else None)
        service.tracer, service.memory = self._tracer, self._memory

    def _make_observer(self) -> Observer | None:
        options = self.options
        if options.access_log:
            try:
                self._log = AccessLog(options.access_log)
            except OSError as error:
                raise ProxyError(f"the access log {options.access_log} can't be written: {error.strerror}") from error
        if options.otlp_endpoint:
            self._spans = SpanExporter(
                options.otlp_endpoint, self._resource, self._tasks, headers=options.otlp_headers
            )
        # Bound methods, because CPython calls them faster than objects with __call__.
        return all_of(*[each.take for each in (self._log, self._spans) if each is not None])

    def _resource(self) -> dict[str, str]:
        """Return the resource attributes of our spans, by OpenTelemetry's conventions."""
        me = self.config.self
        if me is None:
            return {}
        return {
            "service.name": me.service,
            "service.instance.id": me.service_id,
            "lictor.node": me.node,
            "lictor.datacenter": me.datacenter,
            **dict(self.options.otlp_resource),
        }

    def reopen_log(self) -> None:
        """Open the access log again, after it was moved by a log rotation."""
        if self._log is not None:
            self._log.reopen()

    # Start and end

    async def bind(self) -> BoundPorts:
        """Bind all listening sockets; nothing is accepted yet. Raises :class:`PortUnavailable`."""
        options = self.options
        public = self.sockets.bind("public", "", options.public_host, options.public_port, FIRST_PUBLIC_PORT)
        self.sockets.keep("public", {"": public})
        self.adopt(public, {})
        try:
            for name, host, port in options.upstreams:
                self.upstreams.bind(name, host, port)
            self._admin = bind_admin(options, self, self.sockets)
        except PortUnavailable:
            await self.close()
            raise
        return BoundPorts(
            public_port=public.getsockname()[1],
            upstreams=self.upstreams.ports(),
            admin_port=self._admin.port if self._admin else 0,
        )

    def adopt(self, public: socket.socket, upstreams: Mapping[str, socket.socket]) -> None:
        """Use sockets that are listening already, instead of :meth:`bind`."""
        self._public = PublicListener(public, self.config, self._inbound, self.metrics, self._tasks, self._memory)
        for name, sock in upstreams.items():
            self.upstreams.adopt(name, sock)

    async def run(self, updates: AsyncIterator[SidecarUpdate]) -> None:
        """Serve and apply ``updates`` until cancelled or drained. Raises :class:`ProxyError` if not bound."""
        if self._public is None:
            raise ProxyError("bind the sidecar's ports before it runs")
        keep_freed_memory()
        tune_collector()
        self.watch_gauges()
        if self._admin is not None:
            await self._admin.start()
        self._running = True
        if self._may_serve:
            self.upstreams.serve()
        self._tasks.spawn(self._sweep())
        try:
            await follow_until(self._drained, updates, self.apply, self._tasks, log)
        finally:
            self._running = False

    async def apply(self, update: SidecarUpdate) -> None:
        """Apply one update: withdrawals first, then what it adds."""
        changed = self.config.apply(update)
        if not changed or self._public is None:
            return
        config = self.config
        if changed & {sections.TLS, sections.REVOCATIONS, sections.SELF}:
            # No peer may be called before the revocations are known.
            material = config.material if config.revocations is not None else None
            self._pool.use(material, config.self.trust_domain if config.self else "", config.revoked)
            self._public.recheck()
        self._inbound.follow(changed)
        if config.outside is not None and changed - {sections.UPSTREAMS}:
            await self._outside.update(config)
        if changed & {sections.LIMITS, sections.SHARES, sections.OUTSIDE}:
            shares = [one for one in config.shares if one.worker == self.options.worker]
            for limiter in self._limiters():
                limiter.share(shares)
        if sections.SELF in changed and not self.draining:
            self._follow_address(self._public)
        if changed & {sections.UPSTREAMS, sections.SELF}:
            self.upstreams.update(serve=self._running and self._may_serve)
        if sections.SELF in changed and not self.draining:
            self._exposed.update()
        self.upstreams.block_if_revoked()
        if self._may_serve:
            self._public.start()
            if self._running and self.sockets.inherited:
                self.upstreams.serve()

    @property
    def _may_serve(self) -> bool:
        config = self.config
        return not self.draining and (not self.sockets.inherited or (config.ready and config.upstreams_known))

    def _follow_address(self, public: PublicListener) -> None:
        """Listen elsewhere once the registration says so."""
        me = self.config.self
        if me is None or not me.listen_address:
            return
        bind_port = settings_of(me.config).get("bind_port")
        place = me.listen_address, bind_port if isinstance(bind_port, int) and bind_port else me.public_port
        before, self._place = self._place, place
        if before in (None, place):  # the first one is where we were told to listen, in whatever words
            return
        self._trouble = ""
        try:
            if self.options.shared:
                raise PortUnavailable("workers listen where they began: reload the sidecar")
            public.move(*place)
        except PortUnavailable as error:
            self._trouble = f"not listening at {host_port(*place)}, as registered: {error}"
            log.warning("%s", self._trouble)
        self.sockets.keep("public", {"": public.sock})

    @property
    def trouble(self) -> str:
        """What of the configuration is not in force, and why; empty if all is."""
        own = self._inbound.service.trouble
        return "; ".join(filter(None, (self._trouble, own, *self.upstreams.trouble(), *self._outside.trouble())))

    def unknown_keys(self) -> tuple[str, ...]:
        """Return the providers of tokens that are to be asked for newer keys, since the last call."""
        return self.config.tokens.unknown_keys()

    def on_unknown_key(self, call: Callable[[], None]) -> None:
        """Have ``call`` called when :meth:`unknown_keys` names one more."""
        self.config.tokens.on_unknown_key = call

    def start_drain(self, timeout_s: float, *, app_runs: bool = False, replaced: bool = False) -> None:
        """Run :meth:`drain` in the background; :meth:`run` returns when it has finished."""
        # Not one of self._tasks, because it closes those at its end.
        self._draining_task = asyncio.get_running_loop().create_task(
            self.drain(timeout_s, app_runs=app_runs, replaced=replaced)
        )

    async def drain(self, timeout_s: float, *, app_runs: bool = False, replaced: bool = False) -> None:
        """Take no new calls to the app, let live calls end, for at most ``timeout_s``; then :meth:`close`.

        ``app_runs``: the app may call its upstreams until :meth:`app_ended`, or until the time is over. ``replaced``:
        the next process serves at the same sockets already.
        """
        self._app_runs = app_runs
        clock = asyncio.get_running_loop().time
        last_calls_at = clock() + timeout_s - min(LAST_CALLS_S, timeout_s / 5)
        try:
            async with asyncio.timeout(timeout_s):
                if not self.draining:
                    self.draining = True
                    log.info("draining: live calls have %g s to end", timeout_s)
                    if replaced:
                        self.upstreams.retire()
                        if self._admin is not None:
                            await self._admin.close()
                        self._tasks.spawn(self._drain_idle())
                    await self._drain_inbound(replaced)
                # To answer the calls that it has, the app may need its upstreams.
                while (self._app_runs or self._inbound_calls()) and clock() < last_calls_at:  # noqa: ASYNC110 - as below
                    await asyncio.sleep(DRAIN_POLL_S)
                if not replaced:  # else idle connections are closed later, when no request can be on its way to them
                    self.upstreams.drain()
                while self.live_calls() or self._sessions_of_callers():  # noqa: ASYNC110 - calls must not pay for signalling their end
                    await asyncio.sleep(DRAIN_POLL_S)
        except TimeoutError:
            if calls := self.live_calls():
                log.warning("%d calls were still live when the time to drain was over", calls)
        await self.close()

    async def _drain_idle(self) -> None:
        await asyncio.sleep(RETIRES_S)
        self.upstreams.drain()

    def app_ended(self) -> None:
        """Note that the app makes no more calls, so that a drain can close the upstreams' listeners."""
        self._app_runs = False

    async def _drain_inbound(self, replaced: bool) -> None:
        if self._public is not None:
            self._public.drain("sidecar is draining", replaced=replaced)
            with suppress(TimeoutError):
                async with asyncio.timeout(GOAWAY_TIMEOUT_S):
                    # Idle HTTP connections are closed after that, when no request can be on its way to them.
                    while not self._public.callers_know_of_drain:  # noqa: ASYNC110 - sessions come and go
                        await asyncio.sleep(DRAIN_POLL_S)
        self._inbound.drain()
        self._outside.drain()
        self._exposed.drain()

    async def close(self) -> None:
        """Close everything at once. Idempotent."""
        self.draining = self._inbound.draining = True
        self.upstreams.close()
        if self._public is not None:
            self._public.close()
        self._pool.close()
        await self._exposed.close()
        if self._admin is not None:
            await self._admin.close()
        if self._spans is not None:
            await asyncio.sleep(0)  # calls that were cut above are observed on the loop's next turn
            await self._spans.close()
        self._drained.set()
        await self._tasks.close()
        self._outside.close()
        self._inbound.close()  # last: a dial that was under way may have come through
        if self._log is not None:
            self._log.close()
        await asyncio.sleep(0)  # sockets are closed on the loop's next turn
        self._poller.close()

    def _sessions_of_callers(self) -> int:
        """Return the number of sessions that peers have not closed yet: calls that they begin now are refused, not
        lost."""
        return len(self._public.sessions) if self._public is not None else 0

    @property
    def is_called(self) -> bool:
        """Whether other sidecars are connected to this one."""
        return self._public is not None and bool(self._public.sessions or self._public.callers)

    def live_calls(self) -> int:
        """Return the number of calls in both directions that have not ended."""
        return self._inbound_calls() + self.upstreams.live_calls()

    def _inbound_calls(self) -> int:
        return len(self._inbound.live.all) + self._outside.live_calls()

    async def _sweep(self) -> None:
        loop = asyncio.get_running_loop()
        ticks = 0
        while True:
            await asyncio.sleep(_TICK_S)
            ticks += 1
            try:
                await self._tick(loop.time(), sweep=ticks % _TICKS_PER_SWEEP == 0)
            except Exception:  # whatever it is: all timeouts hang on this clock
                log.exception("a turn of the clock failed; the next one comes all the same")

    async def _tick(self, now: float, *, sweep: bool) -> None:
        if self.config.tls_due:
            await self.apply(SidecarUpdate(version=self.config.version))
        self._inbound.tick(now)
        self._outside.tick(now)
        self.upstreams.tick(now, sweep=sweep)
        if sweep:
            self._pool.sweep()
            self._exposed.retry()
        self._poller.check_peers()

    # Metrics and state

    def watch_gauges(self) -> None:
        """Register the metrics that are computed on request. Idempotent."""
        public = self._public
        gauges = self.metrics.gauges
        http_metrics.export(self.metrics, self._http_counters)
        gauges["lictor_sessions"] = lambda: [
            ((("direction", "inbound"),), len(public.sessions) if public else 0),
            ((("direction", "outbound"),), len(self._pool.describe())),
        ]
        gauges["lictor_certificate_expiry_seconds"] = lambda: (
            [((), self.config.material.not_after_s)] if self.config.material else []
        )
        gauges["lictor_certificate_issued_seconds"] = lambda: (
            [((), self.config.material.not_before_s)] if self.config.material else []
        )
        gauges["lictor_buffered_bytes"] = lambda: [((), self._memory.held)]
        gauges["lictor_buffer_overruns_total"] = lambda: [((), self._memory.overruns)]
        gauges[DROPPED.name] = dropped_lines
        if (access := self._log) is not None:
            gauges["lictor_access_log_dropped_total"] = lambda: [((), access.dropped)]
        if (spans := self._spans) is not None:
            gauges["lictor_spans_exported_total"] = lambda: [((), spans.exported)]
            gauges["lictor_spans_dropped_total"] = lambda: [
                ((("reason", reason),), spans.dropped_by[reason]) for reason in REASONS
            ]
        gauges["lictor_request_copies_total"] = lambda: [
            ((("destination", one.service), ("outcome", outcome)), count)
            for one in self.copied()
            for outcome, count in (
                ("same-status", one.same), ("other-status", one.other), ("lost", one.lost), ("left-out", one.left_out)
            )
        ]  # fmt: skip
        gauges["lictor_request_copies_seconds_total"] = lambda: [
            ((("destination", one.service), ("of", of)), seconds)
            for one in self.copied()
            for of, seconds in (("copies", one.copy_s), ("requests", one.request_s))
        ]
        gauges["lictor_audit_mode"] = lambda: [((), int(self.config.mode == AUDIT))]
        gauges["lictor_ready"] = lambda: [((), 1 if self.ready else 0)]

    def _http_counters(self) -> Iterable[tuple[Labels, HttpCounters]]:
        for service in (self._inbound.service, *self._outside.services()):
            yield from service.http_counters()
        yield from self.upstreams.http_counters()

    @property
    def ready(self) -> bool:
        """Whether calls can be taken and made."""
        return self.config.ready and self.config.registered and self._running and not self.draining

    @property
    def mode(self) -> str:
        """How the intentions are taken, one of ``raftstate.model.intention.MODES``."""
        return self.config.mode

    def traffic(self) -> tuple[CallerCounts, ...]:
        """Return the counts of calls to the app by calling service, and of the app's own that were sent nowhere."""
        return callers.merged([self._inbound.service.traffic(), self._outside.traffic(), *self.upstreams.refusals()])

    def demands(self) -> tuple[Demand, ...]:
        """Return what was asked for of shared limits since this was called last."""
        now, worker = asyncio.get_running_loop().time(), self.options.worker
        found = tuple(one for limiter in self._limiters() for one in limiter.demands(now))
        return tuple(msgspec.structs.replace(one, worker=worker) for one in found) if worker else found

    def _limiters(self) -> Iterator[RequestLimiter]:
        if self.config.limiter is not None:
            yield self.config.limiter
        yield from self._outside.limiters()

    def copied(self) -> tuple[CopyCounts, ...]:
        """Return what became of the copies of requests, by the service that they were for."""
        return self._inbound.service.copied()

    def outside(self) -> tuple[OutsideState, ...]:
        """Return what a terminating gateway knows of the services outside."""
        return self._outside.states()

    def left_out(self) -> tuple[LeftOut, ...]:
        """Return the instances that get none of the app's calls for a while, because they failed."""
        return tuple(self.upstreams.left_out())

    def tap(self, taps: Sequence[Tap], take: Take) -> None:
        """Pass the calls to the app that one of ``taps`` matches to ``take``, from now on; without taps none."""
        self._tap = CallTap(taps, take) if taps else None
        observer = all_of(self._observer, self._tap.observe if self._tap is not None else None)
        for service in (self._inbound.service, *self._outside.services()):
            service.observe(observer)

    def clusters(self) -> list[dict[str, object]]:
        """Return the upstreams with the state of their instances."""
        return self.upstreams.describe()

    async def stats(self) -> dict[str, object]:
        """Return all metrics as builtins."""
        return {**self.metrics.as_dict(), "live_calls": self.live_calls(), "sessions": self.sessions()}

    async def metrics_text(self) -> str:
        """Return all metrics as Prometheus text."""
        return self.metrics.render()

    async def cluster_list(self) -> list[dict[str, object]]:
        """Return :meth:`clusters`."""
        return self.clusters()

    def sessions(self) -> dict[str, object]:
        """Return the mux sessions in both directions."""
        inbound = [
            {"peer": session.name, "streams": len(session.core.streams)}
            for session in (self._public.sessions if self._public else ())
        ]
        return {"outbound": self._pool.describe(), "inbound": inbound}
