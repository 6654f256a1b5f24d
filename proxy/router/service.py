"""An upstream's service as its calls see it: instances, routes, limits, counters.

Calls depend on this; :mod:`proxy.listeners.upstream` keeps it current and composes the calls.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Protocol

from proxy.authz import Request
from proxy.authz.jwt import TokenRefused
from proxy.authz.jwt_locations import HeadEdit
from proxy.clusters.balancer import Balancer, BalancerOptions, Instance, Key, RetryBudget
from proxy.clusters.session_pool import SessionPool
from proxy.clusters.settings import UpstreamSettings, number, resolver_of
from proxy.config.configuration import Configuration
from proxy.errors import ConnectFailed
from proxy.http.local_reply import OwnReply
from proxy.http.options import (
    BYTES_ADDED,
    FIELDS_ADDED,
    HEAD_BYTES_MAX,
    RESPONSE_FIELDS_MAX,
    HttpCounters,
    HttpOptions,
    OutboundOptions,
)
from proxy.limits.fair_shares import FairShares
from proxy.logs.limited_log import LimitedLog
from proxy.matching.conditions import RequestView
from proxy.mux.peer_channel import ForeignChannel
from proxy.mux.session import MuxSession
from proxy.net.socket_channel import dial_by
from proxy.net.tasks import Tasks
from proxy.net.trusted import TrustedProxies
from proxy.router.routes import Routing
from proxy.telemetry.access_log import OUTBOUND, Entry, Observer, Outside, path_of
from proxy.telemetry.metrics import Metrics, PairStats
from proxy.telemetry.refusals import OwnRefusals
from proxy.telemetry.tracing import RequestTrace, Tracer, trace_id_of
from raftstate.model.address import LOOPBACK, host_port
from raftstate.model.plan import HTTP_PROTOCOLS, Plan, target_id
from raftstate.model.sidecar import Endpoint, GatewayListener, SidecarSelf, SidecarUpstream, key_of
from raftstate.model.traffic import LeftOut

log = logging.getLogger("lictor.proxy.outbound")

OWN_APP = BalancerOptions(enforced_share=0.0, server_errors_to_eject=0)
"""For an upstream that leads to our own app: there is no other instance to prefer."""


class AppSideConnection(Protocol):
    """A connection that our app made to the upstream's listener."""

    @property
    def instance(self) -> Instance | None:
        """The instance that the whole connection goes to, if there is one."""
        ...

    def cut(self, reason: str) -> None:
        """End the connection now, whatever is under way."""
        ...


class UpstreamService:
    """State shared by all calls to one upstream."""

    def __init__(self, name: str, config: Configuration, pool: SessionPool, metrics: Metrics, tasks: Tasks) -> None:
        self.name = name
        """The upstream's name in the registration; the service's own is in ``spec``."""
        self.config = config
        self.pool = pool
        self.tasks = tasks
        self.metrics = metrics
        self.spec: SidecarUpstream | None = None
        self.me: SidecarSelf | None = None
        self.balancer = Balancer(random.random)
        """Balancer of the service's instances; with a plan, of its first target's."""
        self.balancers: dict[str, Balancer] = {}
        """Balancers by target id."""
        self.routing: Routing | None = None
        """None without a plan: all calls go by ``balancer``."""
        self.routing_error = ""
        """Why the plan cannot be followed."""
        self.keys: frozenset[Key] = frozenset()
        """All instances that calls may go to."""
        self.random = random.random
        self.retries = RetryBudget()
        self.settings = UpstreamSettings({}, None)
        self.http_options = http_options(name, {})
        self.http_counters = HttpCounters()
        self.connections: set[AppSideConnection] = set()
        self.refusals = OwnRefusals()
        self.observer: Observer | None = None
        """Called for each call that has ended; set before the first one."""
        self.tracer: Tracer | None = None
        """Decides on the trace context of requests; set before the first one."""
        self.public = False
        """Whether its calls come from outside of the mesh, at a gateway's listener."""
        self.client_requests = FairShares(PUBLIC_REQUESTS_MAX)
        """What clients outside have of the requests under way."""
        self.trusted = TrustedProxies()
        """Load balancers in front of a gateway's listener."""
        self.challenges: dict[bytes, str] = {}
        """What a gateway answers to authorities that issue certificates, by path."""
        self._outside: Outside | None = None
        """What is known of the call from outside that is observed next."""
        self.blocked = ""
        """Why no call may be made at all, such as the revocation of our own identity."""
        self._ejected_for: dict[Key, str] = {}
        """Why instances were left out last."""
        self.limited_log = LimitedLog(log)
        self.stats: PairStats = metrics.pair("outbound", "", name)

    def update(self, spec: SidecarUpstream | None, me: SidecarSelf | None) -> set[Key]:
        """Take a new configuration; return the instances that no longer exist.

        An instance to which calls merely do not go any more, because the plan or the service changed or cannot be
        followed for now, is not among them: what is under way there may end by itself. When it is deregistered, the
        agent says so.
        """
        before, self.spec, self.me = self.spec, spec, me
        if spec is not None:
            self.settings = UpstreamSettings(spec.config, me, http=spec.protocol in HTTP_PROTOCOLS)
            self.http_options = http_options(spec.service or self.name, spec.config)
            self.public = spec.listener is not None
            if spec.listener is not None:
                if before is None or before.listener != spec.listener:
                    self.trusted = TrustedProxies(spec.listener.trusted_proxies)
                    self.challenges = {challenge_path(one.token): one.answer for one in spec.listener.challenges}
                self.http_options = public_options(self.http_options, self.name, spec.listener)
            self.stats = self.metrics.pair("outbound", me.service if me else "", spec.service or self.name)
        own_port = spec.loopback_port if spec is not None else 0
        plan = spec.plan if spec is not None and not own_port else None
        targets: dict[str, tuple[Endpoint, ...]] = {}
        if spec is not None and plan is not None:
            targets = {id: spec.targets.get(id, ()) for id in plan.targets}
        elif spec is not None:
            host = (me.local_address if me else "") or LOOPBACK
            own_app = (Endpoint(me.node if me else "", host, own_port, spec.service, ""),)
            targets = {target_id(spec.service, me.datacenter if me else ""): own_app if own_port else spec.endpoints}
        now = asyncio.get_running_loop().time()
        old, self.balancers = self.balancers, {}
        gone = {key_of(endpoint) for endpoint in (spec.deregistered if spec is not None else ())}
        known = not (spec is not None and spec.error) and not (before is not None and before.loopback_port)
        for id, endpoints in targets.items():
            balancer = old.pop(id, None) or Balancer(self.random)
            balancer.options = OWN_APP if own_port else self.settings.balancer_of(resolver_of(plan, id))
            left = {instance.key for instance in balancer.update(endpoints, now)}
            if known and (
                before is None
                or before.plan is None
                or plan is None
                or before.plan.targets.get(id) == plan.targets[id]
            ):
                gone |= left
            self.balancers[id] = balancer
        if spec is None or before is None or not spec.service:
            gone.update(key for balancer in old.values() for key in balancer.instances)
        self.balancer = next(iter(self.balancers.values()), None) or Balancer(self.random)
        self.keys = frozenset().union(*[balancer.instances for balancer in self.balancers.values()])
        self._follow(plan)
        return gone - self.keys

    def _follow(self, plan: Plan | None) -> None:
        self.routing, self.routing_error = None, ""
        if plan is not None:
            try:
                self.routing = Routing(plan, self.balancers, self.random)
            except ValueError as error:
                self.routing_error = str(error)

    def unavailable(self) -> str:
        """Return why no call can be made now; empty when one can."""
        if self.blocked:
            return self.blocked
        if self.spec is None:
            return "its instances are not known yet"
        if self.spec.error:
            return self.spec.error
        if self.routing_error:
            return self.routing_error
        if not self.keys and not self.public:
            return f"{self._target_names() or f'service {self.spec.service}'} has no instance"
        return ""

    def _target_names(self) -> str:
        """Return the targets of the plan, if there is one."""
        plan = self.spec.plan if self.spec is not None else None
        targets = plan.targets.values() if plan is not None else ()
        return ", ".join(one.named for one in targets)

    def too_many_connections(self) -> str:
        """Return why the newest TCP connection of the app exceeds the limit; empty if it does not."""
        most = self.http_options.connections_max
        return f"more than {most} connections" if len(self.connections) > most else ""

    # Instances

    def take_retry(self) -> bool:
        """Take one retry from the budget; return whether there was one."""
        return self.retries.take(self.pool.poller.now())

    def report_failure(self, instance: Instance, reason: str) -> None:
        """Report that an instance could not be reached; it may be ejected."""
        if instance.owner.failed(instance, self.pool.poller.now()):
            self.report_ejection(instance, reason)

    def report_ejection(self, instance: Instance, reason: str) -> None:
        """Count and log that the balancer has ejected an instance."""
        self.count("lictor_ejections_total")
        key = instance.key
        self._ejected_for[key] = reason
        self.limited_log.warning(f"ejected {key}", f"upstream {self.name}: {key.instance} left out: {reason}")

    def left_out(self, now: float, at: float) -> Iterator[LeftOut]:
        """Yield the instances that get no calls because they failed, where others get them. ``now``: the loop's time;
        ``at``: the same moment in seconds since the epoch."""
        self._ejected_for = {key: reason for key, reason in self._ejected_for.items() if key in self.keys}
        for balancer in self.balancers.values():
            out = [one for one in balancer.instances.values() if one.ejected_until > now]
            for one in out if len(out) < len(balancer.instances) else ():
                until = at + one.ejected_until - now
                yield LeftOut(one.key.service, one.key.instance, self._ejected_for.get(one.key, ""), round(until, 1))

    async def connect(self, instance: Instance, *, http2: bool = False) -> MuxSession | ForeignChannel:
        """Return a session with an instance, or a connection to one without mux, as :meth:`SessionPool.connect`. Our
        own app is reached without the mesh. Raises :class:`~proxy.errors.ConnectFailed`."""
        key, timeout_s = instance.key, instance.owner.options.connect_timeout_s
        if instance.owner.options is not OWN_APP:
            return await self.pool.connect(key, timeout_s, http2=http2)
        channel = ForeignChannel()
        try:
            async with asyncio.timeout(self.settings.connect_timeout_s):
                await dial_by(self.pool.poller, channel, key.address, key.port)
        except (OSError, TimeoutError) as error:
            text = f"our own app at {host_port(key.address, key.port)} cannot be reached: {error or 'timeout'}"
            raise ConnectFailed("app-down", text) from error
        return channel

    # Counters, log, observer

    def count(self, name: str, **labels: str) -> None:
        """Increment a counter of calls from our service to this one."""
        source, destination = self.me.service if self.me else "", self.spec.service if self.spec else ""
        self.metrics.count(name, upstream=self.name, source=source, destination=destination, **labels)

    def report_refused(self, cause: str, text: str) -> None:
        """Count and log a connection of the app that no instance took."""
        self.metrics.count("lictor_refused_total", direction="outbound", reason=cause)
        self.limited_log.warning(f"{cause} {text}", f"upstream {self.name}: app's connection closed: {text}")

    def refused(self, text: str) -> None:
        """Count a call that was sent to no instance, for the picture of the mesh. ``text``: why."""
        if self.me is not None and self.spec is not None and not self.spec.loopback_port:
            self.refusals.add(self.me, self.spec, text, time.time())

    @property
    def judges_requests(self) -> bool:
        """Whether requests from outside must pass :meth:`judge`."""
        asks_tokens = self.routing is not None and self.routing.asks_tokens
        return asks_tokens or self.config.limiter is not None or self.config.tokens.cleaned is not None

    def judge(self, request: Request, now: float, client: str) -> HeadEdit | OwnReply | None:
        """Check the token of a request from outside, and the limits. Return the reply to one that is refused, else
        what is changed in its head, if anything is."""
        edit = self.config.tokens.cleaned
        if self.routing is not None and self.routing.asks_tokens:
            asked = RequestView(request.method.encode("latin-1"), request.target.encode("latin-1"), request.headers)
            if needs := self.routing.asked_token(asked):
                try:
                    edit = self.config.tokens.judge(request, needs)
                except TokenRefused as error:
                    return OwnReply(error.status, str(error), "denied", for_outsiders=True)
        refused = self.config.limiter.refuse(request, "", now, client) if self.config.limiter is not None else None
        return refused or edit

    def note_refused(self, destination: str, reply: OwnReply) -> None:
        """Count a request from outside that :meth:`judge` refused, for the picture of the mesh."""
        if self.me is not None and destination:
            self.refusals.add_outside(self.me.service, destination, reply, time.time())

    def observe_connection(self, instance: str, received: int, seconds: float) -> None:
        """Report a relayed connection that has ended; ``instance`` is empty if none took it."""
        if self.observer is None:
            return
        me, service = self.me, self.spec.service if self.spec else self.name
        source = (me.service, me.service_id) if me else ("", "")
        origin = "app" if instance else "cut"
        call = (OUTBOUND, "tcp", *source, service, instance, "", "", 0, origin, received, seconds)
        self.observer(Entry(*call, outside=self._outside))

    def note_outside(self, client: str, host: bytes, reason: str) -> None:
        """Take what a gateway knows of the call that is observed next."""
        self._outside = Outside(client, host.decode("latin-1"), reason)

    def observe_request(
        self,
        party: tuple[str, str],
        protocol: str,
        request: tuple[bytes, bytes, Sequence[tuple[bytes, bytes]]],
        answer: tuple[int, str, int],
        seconds: float,
        trace: RequestTrace | None,
    ) -> None:
        """Report an HTTP request that has ended."""
        if self.observer is None:
            return
        me = self.me
        source = (me.service, me.service_id) if me else ("", "")
        method, target, fields = request
        what = (method.decode("latin-1"), path_of(target))
        code, origin, received = answer
        trace_id = trace.trace_id if trace is not None else trace_id_of(fields)
        call = (OUTBOUND, protocol, *source, *party, *what, code, origin, received, seconds)
        self.observer(Entry(*call, trace_id, trace, self._outside))


def challenge_path(token: str) -> bytes:
    """Return where an authority asks for the answer to its challenge (RFC 8555, section 8.3)."""
    return b"/.well-known/acme-challenge/" + token.encode()


PUBLIC_REQUESTS_MAX = 10_000
"""Requests of clients outside that are under way at a listener."""
PUBLIC_IDLE_S = 120.0
"""How long a client outside of the mesh may keep a connection without a request."""
PUBLIC_HEAD_S = 15.0
"""How long it may take for the head of a request."""
PUBLIC_PACE_S = 60.0
PUBLIC_PACE_BYTES = 30_000
"""What a client outside must send of a body, or take of an answer, in each :data:`PUBLIC_PACE_S` that a request waits
for it."""


def public_options(options: OutboundOptions, name: str, side: GatewayListener) -> OutboundOptions:
    """Return the options of a listener for clients outside of the mesh."""
    http = replace(
        options.http,
        service=name,
        head_bytes_max=side.head_bytes_max or HEAD_BYTES_MAX,
        head_timeout_s=PUBLIC_HEAD_S,
        idle_timeout_s=PUBLIC_IDLE_S,
    )
    return replace(options, http=http)


def http_options(name: str, config: Mapping[str, object]) -> OutboundOptions:
    """Read an upstream's ``config``: ``request_timeout_ms``, ``try_timeout_ms``, ``max_attempts`` and, under
    ``limits``, ``max_connections``, ``max_concurrent_requests`` and ``max_pending_requests`` (Consul's names where it
    has one)."""
    given = config.get("limits")
    limits: Mapping[str, object] = given if isinstance(given, Mapping) else {}
    return OutboundOptions(
        http=HttpOptions(
            service=name,
            response_head_bytes_max=HEAD_BYTES_MAX + BYTES_ADDED,
            response_header_count_max=RESPONSE_FIELDS_MAX + FIELDS_ADDED,
            response_timeout_s=number(config.get("request_timeout_ms"), 0) / 1000,
        ),
        try_timeout_s=number(config.get("try_timeout_ms"), 0) / 1000,
        attempts_max=max(1, int(number(config.get("max_attempts"), 3))),
        requests_max=int(number(limits.get("max_concurrent_requests"), 10_000)),
        pending_max=int(number(limits.get("max_pending_requests"), 1_000)),
        connections_max=int(number(limits.get("max_connections"), 20_000)),
    )
