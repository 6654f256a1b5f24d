"""The local app as calls from the mesh see it: authorization, connections, counters.

Calls depend on this; :mod:`proxy.admission.calls` admits them and ends them.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Protocol

from proxy.admission.callers import Callers
from proxy.admission.http import AppHttp
from proxy.authz import Decision, Request
from proxy.clusters.app_channel import AppChannel
from proxy.config.configuration import Configuration
from proxy.filters.fault import RequestFaults
from proxy.filters.mirror import Connect, RequestCopies
from proxy.http.options import (
    BYTES_ADDED,
    FIELDS_ADDED,
    HEAD_BYTES_MAX,
    REQUEST_FIELDS_MAX,
    HttpCounters,
    HttpOptions,
)
from proxy.http.passive import PassingHttp
from proxy.logs.limited_log import LimitedLog
from proxy.mux.flow import MemoryBudget
from proxy.net.channel import Channel
from proxy.net.poller import Poller
from proxy.net.reachable import try_port
from proxy.net.tasks import Tasks
from proxy.net.tcp import TcpTransport, numeric, resolve
from proxy.telemetry.access_log import INBOUND, Entry, Observer, path_of
from proxy.telemetry.metrics import Labels, Metrics, PairStats
from proxy.telemetry.tracing import RequestTrace, Tracer, trace_id_of
from raftstate.model.address import LOOPBACK
from raftstate.model.identity import Identity, SpiffeId
from raftstate.model.intention import AUDIT, ENFORCE
from raftstate.model.request_tests import CopyCounts
from raftstate.model.traffic import CallerCounts

log = logging.getLogger("lictor.proxy.inbound")

HTTP2_PROTOCOLS = frozenset({"http2", "grpc"})
"""Protocols of apps that take HTTP/2; it is offered to no others, because nothing here translates."""
HTTP_PROTOCOLS = HTTP2_PROTOCOLS | {"http"}
DECISIONS_MAX = 10_000
"""Cached decisions; instances come and go while a policy may hold for weeks."""
APP_CONNECT_TIMEOUT_S = 5.0
GIVEN_UP_S = 1.0
"""Age from which a request without an answer counts as failed once its caller has ended its side."""
_UNKNOWN = Decision(False, None, "intentions are not known yet")
_DEREGISTERED = Decision(False, None, "the instance was deregistered")


class Way(Protocol):
    """How a service outside of the mesh is reached, which has no app here."""

    host: bytes
    """What requests get as their ``Host``; empty: that of their caller."""
    secure: bool

    def connect(self, app: AppChannel) -> None:
        """Start to connect; ``app`` gets the outcome."""

    async def trial(self) -> None:
        """Return if connections are taken. Raises OSError with the reason if not."""

    def complaint(self, requests: Mapping[tuple[str, int, str], int]) -> str:
        """Return what is wrong with requests that were answered, counted by method, status and origin."""


class AppService:
    """State shared by all calls to the local app, or to one service outside of the mesh."""

    def __init__(self, config: Configuration, metrics: Metrics, tasks: Tasks, poller: Poller | None = None) -> None:
        self.apps: set[AppChannel] = set()
        """Open connections to the app; some outlive their calls, until the app ends its side too."""
        self.tasks = tasks
        self.poller = poller or Poller()
        self.memory = MemoryBudget()
        """Budget for what HTTP holds in memory; set before the first call."""
        self.observer: Observer | None = None
        """Called for each call that has ended; replaced by :meth:`observe`."""
        self.tracer: Tracer | None = None
        """Decides on the trace context of requests; set before the first one."""
        self.callers = Callers()
        self.way: Way | None = None
        """Set for a service outside of the mesh."""
        self._http: AppHttp | None = None
        self._http_counters: dict[str, HttpCounters] = {}
        """Counters by source service."""
        self._faults: RequestFaults | None = None
        self._copies: RequestCopies | None = None
        self.connect_copies: Connect = _not_connected
        """Serves the client of a request's copy; replaced where there are upstreams."""
        self._unusable: dict[str, tuple[int, str]] = {}
        """By source service: how many of its requests had ended when the app gave the last one no usable answer, and
        why."""
        self._config = config
        self._metrics = metrics
        self._decisions: dict[tuple[str, str], Decision] = {}
        """Decisions by source service and instance, which is all that they depend on: certificates are renewed every
        few hours."""
        self._decisions_version = -1
        self._log = LimitedLog(log)
        self.authorize_request: Callable[[Identity, Request], Decision] = self._enforce
        """Decides one HTTP request by the current policy. It is replaced where requests are noted, so that this costs
        nothing elsewhere."""

    def now(self) -> float:
        """Return the event loop's time."""
        return self.poller.now()

    def setting(self, name: str, default: float) -> float:
        """Return a number above 0 from our registration or service-defaults, else the default."""
        me = self._config.self
        value = me.config.get(name) if me is not None else None
        if value is None:  # by far the most frequent case
            return default
        return value if isinstance(value, int | float) and value > 0 else default

    # Authorization

    def authorize(self, identity: Identity) -> Decision:
        """Decide whether ``identity`` may connect; cached until the policy changes."""
        config = self._config
        if self._decisions_version != config.policy_version:
            self._decisions.clear()
            self._decisions_version = config.policy_version
            self._follow_mode()
        source = (identity.service, identity.instance)
        decision = self._decisions.get(source)
        if decision is None:
            if config.policy is None or config.self is None:
                return _UNKNOWN
            if not config.registered:
                return _DEREGISTERED
            decision = config.policy.decide(identity, config.self.service, config.self.service_id)
            if self.audits and decision.permissions and config.self.protocol not in HTTP_PROTOCOLS:
                # To read its bytes as HTTP could end it.
                reason = "its requests cannot be judged: declare the service's protocol as http"
                decision = Decision(False, decision.intention, reason)
            if len(self._decisions) >= DECISIONS_MAX:
                self._decisions.clear()
            self._decisions[source] = decision
        return decision

    @property
    def audits(self) -> bool:
        """Whether calls are let through that the policy denies."""
        config = self._config
        return config.mode == AUDIT and config.policy is not None and config.registered

    def _follow_mode(self) -> None:
        notes = self._config.mode != ENFORCE
        if notes and self.callers.noting_since is None:
            self.callers.noting_since = time.time() if self._http_counters else 0.0
        elif not notes:
            self.callers.noting_since = None
        self.authorize_request = self._enforce_and_note if notes else self._enforce

    def _enforce_and_note(self, identity: Identity, request: Request) -> Decision:
        """Decide as :meth:`_enforce`, and note the request; in audit mode allow it in any case."""
        if not self.audits:
            decision = self._enforce(identity, request)
            if decision.allowed:
                self.callers.seen.note(identity.service, request, time.time())
            return decision
        policy, me = self._config.policy, self._config.self
        if policy is None or me is None:
            return _UNKNOWN
        self.callers.seen.note(identity.service, request, time.time())
        decision = policy.decide_request(identity, me.service, me.service_id, request)
        if not decision.allowed:
            self.audit(identity, decision, request)
        # Without permissions the request is passed on as it came.
        return Decision(True, decision.intention, decision.reason, edit=decision.edit or self._config.tokens.cleaned)

    def audit(self, identity: Identity, decision: Decision, request: Request | None = None) -> None:
        """Count and log a call that is let through although the policy denies it. ``request``: None for TCP."""
        me = self._config.self
        text = self.callers.audited(identity.service, me.service if me else "", decision, request, time.time())
        self._metrics.count("lictor_audited_total", direction="inbound", source=identity.service)
        self._log.warning(f"audit {text}", f"audit mode: let through, though it is to be refused: {text}")

    def _enforce(self, identity: Identity, request: Request) -> Decision:
        config = self._config
        policy, me = config.policy, config.self
        if policy is None or me is None:
            return _UNKNOWN
        decision = policy.decide_request(identity, me.service, me.service_id, request)
        if not decision.allowed:
            self.callers.refused_request(identity.service, decision, request, time.time())
        return decision

    def needs_http(self, decision: Decision) -> bool:
        """Whether a call is served as HTTP: the app speaks it, single requests are authorized, or the app is
        told of tokens by headers that no caller may set."""
        me = self._config.self
        if decision.permissions or self._config.tokens.made:
            return True
        return me is not None and me.protocol in HTTP_PROTOCOLS

    # HTTP

    @property
    def http(self) -> AppHttp:
        """The app's HTTP connections, with options by the current configuration."""
        options = self._http_options()
        if self._http is None:
            self._http = AppHttp(options)
            for http in (self._http.http1, self._http.http2):
                http.memory = self.memory
                http.tracer = self.tracer
                http.on_unusable = self._note_unusable
                http.on_limited = self._note_limited
                if self.observer is not None:
                    http.on_request_ended = self._observe_request
            self._http.limit(self._config.limiter)
            self._http.test(self._faults, self._copies)
        self._http.use(options)
        return self._http

    def limit(self) -> None:
        """Admit as many requests as the configuration says."""
        if self._http is not None:
            self._http.limit(self._config.limiter)

    def test(self) -> None:
        """Inject faults into some requests, and copy some for other services, as the configuration says."""
        tests, me, copies = self._config.tests, self._config.self, self._copies
        self._faults = RequestFaults(tests, random.random, time.time) if any(one.faults for one in tests) else None
        if not any(one.mirrors for one in tests) or me is None:
            copies = None
        elif copies is None:
            copies = RequestCopies(me.service, random.random, time.time, self.connect_copies)
        if copies is not None:
            copies.use(tests)
        self._copies = copies
        if self._http is not None:
            self._http.test(self._faults, copies)

    def copied(self) -> tuple[CopyCounts, ...]:
        """Return what became of the copies of requests, by service."""
        return self._copies.counts() if self._copies is not None else ()

    @property
    def trouble(self) -> str:
        """What of the configuration is not in force, and why; empty if all is."""
        me = self._config.self
        if self._config.limiter is None or me is None or not me.local_port or me.protocol in HTTP_PROTOCOLS:
            return ""  # without a port it is a gateway, or takes no calls
        return (
            f"requests are not limited: {me.service_id} has the protocol {me.protocol}, and not http, http2 or grpc"
        )

    def _note_limited(self, source: str, limit: str) -> None:
        me = self._config.self
        self.callers.limited_request(source, me.service if me is not None else "", limit, time.time())

    def _note_unusable(self, source: str, reason: str) -> None:
        self._unusable[source] = self._http_counters[source].latency_count, reason

    def unusable_answer(self, source: str) -> str:
        """Return why the app's answer to a service's last request could not be used; empty if it could."""
        if self.way is not None and source in self._http_counters:
            return self.way.complaint(self._http_counters[source].requests)
        count, reason = self._unusable.get(source, (0, ""))
        return reason if reason and self._http_counters[source].latency_count == count else ""

    def observe(self, observer: Observer | None) -> None:
        """Replace the observer, also for the connections that there are."""
        self.observer = observer
        if self._http is not None:
            for http in (self._http.http1, self._http.http2):
                http.on_request_ended = self._observe_request if observer is not None else None

    @property
    def http_if_used(self) -> AppHttp | None:
        """The app's HTTP connections, if there were any."""
        return self._http

    def _http_options(self) -> HttpOptions:
        me = self._config.self
        if me is None:
            return HttpOptions()
        spiffe = SpiffeId(trust_domain=me.trust_domain, datacenter=me.datacenter, service=me.service)
        way = self.way
        return HttpOptions(
            service=me.service,
            uri=spiffe.uri(),
            host=way.host if way is not None else b"",
            secure=way is not None and way.secure,
            head_bytes_max=HEAD_BYTES_MAX + BYTES_ADDED,
            header_count_max=REQUEST_FIELDS_MAX + FIELDS_ADDED,
            response_timeout_s=self.setting("local_request_timeout_ms", 0.0) / 1000,
            dial_timeout_s=self.connect_timeout_s,
        )

    # Connections to the app

    @property
    def connect_timeout_s(self) -> float:
        """How long the app may take to accept a connection; Consul's ``LocalConnectTimeoutMs``."""
        return self.setting("local_connect_timeout_ms", APP_CONNECT_TIMEOUT_S * 1000) / 1000

    def connect(self, app: AppChannel, port: int = 0) -> None:
        """Start to connect to the app; ``app`` gets the outcome. ``port``: another one than the app's own."""
        if self.way is not None:
            self.way.connect(app)
            return
        transport = app.transport = TcpTransport(self.poller, app)
        me = self._config.self
        port = port or (me.local_port if me is not None else 0)
        if me is None or not port:
            transport.cannot_connect(ConnectionRefusedError("no app is registered"))
            return
        host = me.local_address or LOOPBACK
        address = numeric(host, port)
        if address is not None:
            transport.connect((address,))
        else:
            self.tasks.spawn(_resolve_and_connect(transport, host, port))

    async def try_app(self) -> None:
        """Return if the app takes connections; it does not see this one. Raises OSError."""
        if self.way is not None:
            await self.way.trial()
            return
        me = self._config.self
        if me is None or not me.local_port:
            raise ConnectionRefusedError("no app is registered")
        await try_port(me.local_address or LOOPBACK, me.local_port)

    async def connected(self, stats: PairStats, peer: Channel, port: int = 0) -> AppChannel:
        """Return a connection to the app, without a time limit of its own; its data goes to ``peer``. ``port`` as in
        :meth:`connect`. Raises OSError."""
        waiter = asyncio.get_running_loop().create_future()
        app = AppChannel(stats, self.apps, waiter=waiter)
        app.peer = peer
        self.connect(app, port)
        try:
            await waiter
        except asyncio.CancelledError:
            app.abort()
            raise
        return app

    # Counters, observer

    def pair(self, identity: Identity) -> PairStats:
        """Return the counters of calls from ``identity``."""
        me = self._config.self
        return self._metrics.pair("inbound", identity.service, me.service if me else "")

    def http_stats(self, identity: Identity) -> HttpCounters:
        """Return the counters of requests from a service."""
        return self._http_counters.setdefault(identity.service, HttpCounters())

    def passing(self, identity: Identity) -> PassingHttp:
        """Return what counts the requests of a call that is relayed."""
        return PassingHttp(self._http_counters, identity.service)

    def http_counters(self) -> Iterable[tuple[Labels, HttpCounters]]:
        """Return all counters of requests, each with its labels."""
        me = self._config.self
        for source, counters in self._http_counters.items():
            yield (("direction", "inbound"), ("source", source), ("destination", me.service if me else "")), counters

    def traffic(self) -> tuple[CallerCounts, ...]:
        """Return the counts of calls by calling service."""
        me = self._config.self
        if me is None:
            return ()
        pairs = (
            (source, stats)
            for (way, source, destination), stats in self._metrics.pairs.items()
            if way == "inbound" and source and destination == me.service
        )
        now, unanswered = time.time(), self._unanswered()
        return self.callers.report(
            me.service, me.protocol, pairs, self._http_counters, now, me.service_id, unanswered
        )

    def _unanswered(self) -> dict[str, int]:
        """Return by calling service how many requests wait for an answer though their caller has given up. The end of
        its side tells that, and some time: a few callers end it with their request."""
        found: dict[str, int] = {}
        since = time.monotonic() - GIVEN_UP_S
        for app in self.apps:
            if app.passing is not None and (count := app.unanswered(since)):
                found[app.passing.source] = found.get(app.passing.source, 0) + count
        if self._http is not None:
            for source in self._http.http1.unanswered(self.now() - GIVEN_UP_S):
                found[source] = found.get(source, 0) + 1
        return found

    def report_refused(self, cause: str, text: str) -> None:
        """Count and log a call that was not admitted."""
        self._metrics.count("lictor_refused_total", direction="inbound", reason=cause)
        self._log.warning(text, f"refused: {text}")

    def observe_connection(self, identity: Identity, origin: str, received: int, started: float) -> None:
        """Report a connection that has ended, or was refused: then ``started`` is 0."""
        me = self._config.self
        if self.observer is None or me is None:
            return
        seconds = self.now() - started if started else 0.0
        source = (identity.service, identity.instance)
        mine = (me.service, me.service_id)
        self.observer(Entry(INBOUND, "tcp", *source, *mine, "", "", 0, origin, received, seconds))

    def _observe_request(
        self,
        party: tuple[str, str],
        protocol: str,
        request: tuple[bytes, bytes, Sequence[tuple[bytes, bytes]]],
        answer: tuple[int, str, int],
        seconds: float,
        trace: RequestTrace | None,
    ) -> None:
        me = self._config.self
        if self.observer is None or me is None:
            return
        method, target, fields = request
        what = (method.decode("latin-1"), path_of(target))
        code, origin, received = answer
        trace_id = trace.trace_id if trace is not None else trace_id_of(fields)
        mine = (me.service, me.service_id)
        self.observer(
            Entry(INBOUND, protocol, *party, *mine, *what, code, origin, received, seconds, trace_id, trace)
        )


def _not_connected(service: str, client: Channel) -> bool:
    return False


async def _resolve_and_connect(transport: TcpTransport, host: str, port: int) -> None:
    try:
        addresses = await resolve(host, port)
    except OSError as error:
        transport.cannot_connect(error)
    else:
        transport.connect(addresses)
