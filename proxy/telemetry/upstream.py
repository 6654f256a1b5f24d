"""The counters and log lines of one upstream."""

import logging
import time
from collections.abc import Callable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from proxy.logs.limited_log import LimitedLog
from proxy.message.local_reply import ABORTED, ADDRESS_DENIED, LIMITED, LocalReply
from proxy.telemetry.access_log import OUTBOUND, Entry, IngressInfo, Observer
from proxy.telemetry.failures import SUCCESSES_MIN, FailureLog
from proxy.telemetry.listener_changes import ListenerChanges
from proxy.telemetry.metrics import Metrics, PairStats
from proxy.telemetry.refusals import LocalRejections
from proxy.telemetry.served_traffic import ServedTraffic
from proxy.telemetry.silent_clients import SilentClients
from proxy.telemetry.tcp_outcomes import Ending, failure_of
from raftstate.model.proxy import observations
from raftstate.model.proxy.plan import HTTP_PROTOCOLS
from raftstate.model.proxy.sidecar import Key, SidecarSelf, SidecarUpstream
from raftstate.model.proxy.traffic import CallerCounts
from raftstate.model.values.clusters import qualified_name
from raftstate.model.values.listener_name import is_listener

log = logging.getLogger("lictor.proxy.outbound")

POOLED_S = 3.0
"""A connection that was in use for this long has probably carried several successful calls."""
_ALREADY_COUNTED = ("slow-client", "client-holds-memory")
"""Reasons for closing a connection that the listener had begun to serve."""


class UpstreamTelemetry:
    """Counts and logs the connections to one upstream, and the calls that reached no instance."""

    def __init__(self, name: str, metrics: Metrics, observer: Observer | None) -> None:
        self.observer = observer
        self.stats: PairStats = metrics.pair("outbound", "", name)
        self.refusals = LocalRejections()
        self._connection_failures, self._handshake_failures = FailureLog(), FailureLog()
        self._unserved, self._denied = FailureLog(), FailureLog()
        self._dropped, self._queues = FailureLog(), FailureLog()
        self._stalls = FailureLog()
        self.silent_clients = SilentClients()
        self._queue_checks = 0
        self._port_totals: Sequence[Callable[[], int]] = ()
        self._port_offset = 0
        self.changes: ListenerChanges | None = None
        """Set at a gateway's listener."""
        self.port_traffic: Sequence[ServedTraffic] = ()
        """Of all listeners on this port. A client that fails its handshake may have meant any of them."""
        self.responded_count = 0
        """The number of TCP calls that have succeeded."""
        self.client_speaks_first = False
        """Whether a TCP client has sent data before its connection was accepted."""
        self._name, self._metrics = name, metrics
        self._spec: SidecarUpstream | None = None
        self._destination = name
        self._remote_counts: CallerCounts | None = None
        self._own_config: SidecarSelf | None = None
        self._log = LimitedLog(log)

    def update(self, spec: SidecarUpstream | None, me: SidecarSelf | None) -> None:
        """Apply a new configuration."""
        self._spec, self._own_config = spec, me
        self._destination = spec.destination if spec is not None else self._name
        if spec is not None:
            self.stats = self._metrics.pair("outbound", me.service if me else "", spec.destination or self._name)

    def connection_refused(self, cause: str, text: str, kind: str = "", peer_cause: str = "") -> None:
        """Count and log a client's connection that no instance accepted. ``RefusalCause`` describes the last two."""
        self._metrics.count("lictor_refused_total", direction="outbound", reason=cause)
        self._log.warning(f"{cause} {text}", f"upstream {self._name}: closed the app's connection: {text}")
        self._connection_failures.add(
            cause,
            observations.CONNECTION,
            text,
            self.stats.total,
            time.time(),
            refusal_kind=kind,
            peer_cause=peer_cause,
        )

    def connection_failed(self, ending: Ending, key: Key, instance_name: str, client: str) -> bool:
        """Record a TCP connection to an instance as failed, if its ending shows that. Return whether it does."""
        failure = failure_of(ending, instance_name)
        if ending.has_response and ending.age_s - ending.unanswered_s >= POOLED_S:
            self.responded_count += SUCCESSES_MIN
        if failure is None:
            return False
        if self.is_stranger(client) and failure.reason != observations.ABANDONED:
            return False  # servers disconnect scanners
        if self.finished_count() or ending.has_response:  # a one-way protocol never responds
            service = qualified_name(key.service, key.cluster)
            calls = self.finished_count() + 1
            self._add_unserved(self._unserved, *failure, calls, service, client, key.port_name or "")
        return True

    def is_stranger(self, client: str) -> bool:
        """Whether this is a gateway's listener, and has never served a TCP client with this address."""
        return self.changes is not None and not self.changes.has_served(client)

    def call_stalled(self, service: str, port: str, instance: str, waited_s: float) -> None:
        """Record a tick at which a call is still waiting for its response."""
        text = f"a call has been waiting for {instance or 'an instance'} for {waited_s:.0f} s"
        self._stalls.add(observations.STALLED, ABORTED, text, self._queue_checks, time.time(), 0, service, port=port)

    def _add_unserved(
        self, failures: FailureLog, reason: str, text: str, calls: int, service: str, client: str, port: str = ""
    ) -> None:
        """Record a TCP connection that got no response, with what is known about its client's earlier ones."""
        changes = self.changes
        entry = changes.changed_entry_for(client) if changes is not None else ()
        served = changes is not None and changes.has_served(client)
        origin, now = observations.CONNECTION, time.time()
        failures.add(reason, origin, text, calls, now, 0, service, entry=entry, succeeded_before=served, port=port)

    def finished_count(self) -> int:
        """Return the number of TCP calls whose outcome is known."""
        return self.responded_count + self._unserved.by_reason.total()

    def client_denied(self, text: str, client: str) -> None:
        """Count and log a connection that a listener's address lists rejected.

        The rejection counts as a failure only if the client was served before a recent configuration change.
        """
        if self._spec is not None and self.changes is not None and self.changes.changed_entry_for(client):
            service = self.refusals.destination(self._spec, "")
            self._add_unserved(self._denied, ADDRESS_DENIED.code, text, self.stats.total, service, client)
        self._metrics.count("lictor_refused_total", direction="outbound", reason="denied")
        self._log.warning("client denied", f"listener {self._name} rejected a connection: {text}")

    def handshake_failed(self, cause: str, text: str) -> None:
        """Record a failed TLS handshake with an ingress client."""
        if cause == "timeout":
            self.connection_dropped(cause, text)
        elif cause != "closed":  # typical of a load balancer's TCP health check
            self._add_unaccepted(self._handshake_failures, cause, text, self._handshake_count() + 1)

    def connection_dropped(self, reason: str, detail: str) -> None:
        """Record an ingress connection that the gateway closed before serving it."""
        if reason not in _ALREADY_COUNTED:
            text = detail or "the gateway closed the connection"
            self._add_unaccepted(self._dropped, reason, text, self._port_count() + 1)

    def _add_unaccepted(self, failures: FailureLog, reason: str, text: str, calls: int) -> None:
        had_clients = any(traffic.record_failure(time.monotonic()) for traffic in self.port_traffic)
        failures.add(reason, observations.HANDSHAKE, text, calls, time.time(), succeeded_before=had_clients)

    def queues_checked(self, stalled: Mapping[str, str]) -> None:
        """Record the connection queues that have not moved for a tick. ``stalled``: a description, by service."""
        self._queue_checks += 1
        for service, text in stalled.items():
            self._queues.add(observations.QUEUED, LIMITED, text, self._queue_checks, time.time(), 0, service)

    def set_port_totals(self, totals: Sequence[Callable[[], int]]) -> None:
        """Set the call counters of all listeners on this port. Dropped connections are compared with their sum."""
        self._port_offset += sum(total() for total in self._port_totals) - sum(total() for total in totals)
        self._port_totals = totals

    def _port_count(self) -> int:
        return self._port_offset + sum(total() for total in self._port_totals) + self._dropped.by_reason.total()

    @property
    def failed_connections(self) -> int:
        """The number of client connections that no instance accepted."""
        return self._connection_failures.by_reason.total()

    def _handshake_count(self) -> int:
        return self.stats.total + self._handshake_failures.by_reason.total()

    def failures(self, requests: FailureLog, request_count: int) -> Iterator[observations.FailureStreak]:
        """Yield the current failures of handshakes, connections and ``requests``."""
        port = self._spec.port_name if self._spec is not None else ""
        for streak in self._streaks(requests, request_count):
            yield replace(streak, port=port) if port and not streak.port else streak

    def _streaks(self, requests: FailureLog, request_count: int) -> Iterator[observations.FailureStreak]:
        if self._own_config is None or self._spec is None:
            return
        now, source, service = time.time(), self._own_config.service, self._destination
        labels = (
            (observations.INGRESS, source, "") if is_listener(service) else (observations.OUTBOUND, source, service)
        )
        yield from self._handshake_failures.streaks(self._handshake_count(), now, *labels, self._name)
        yield from self._dropped.streaks(self._port_count(), now, *labels, self._name)
        yield from self._connection_failures.streaks(self.stats.total, now, *labels, self._name)
        yield from self._unserved.streaks(self.finished_count(), now, *labels, self._name)
        yield from self._denied.streaks(self.stats.total, now, *labels, self._name)
        yield from self._queues.streaks(self._queue_checks, now, *labels, self._name)
        yield from self._stalls.streaks(self._queue_checks, now, *labels, self._name)
        yield from self.silent_clients.streaks(now, source, service, self._name)
        for streak in requests.streaks(request_count, now, *labels, self._name):
            yield replace(streak, destination=service) if streak.destination == self._spec.service else streak

    def remote_connections(self, now: float) -> CallerCounts | None:
        """Return the counts of a TCP upstream to another cluster, whose sidecars report only to their own servers."""
        me, spec, last = self._own_config, self._spec, self._remote_counts
        if me is None or spec is None or not spec.cluster or spec.protocol in HTTP_PROTOCOLS or not self.stats.total:
            return None
        calls = max(0, self.stats.total - self.failed_connections)
        last_call = now if calls > (last.calls if last else 0) else last.last_call if last else 0.0
        self._remote_counts = CallerCounts(
            me.service, destination=self._destination, calls=calls, active=self.stats.active, last_call=last_call
        )
        return self._remote_counts

    def not_forwarded(
        self, text: str, routed_to: str = "", *, is_overflow: bool = False, kind: str = "", peer_cause: str = ""
    ) -> None:
        """Count a call that was not forwarded, for the mesh's topology. ``routed_to``: its route's service.

        ``is_overflow``: a circuit breaker rejected it.
        """
        if self._own_config is not None and self._spec is not None and not self._spec.loopback_port:
            self.refusals.add(
                self._own_config,
                self._spec,
                routed_to,
                text,
                time.time(),
                is_overflow=is_overflow,
                kind=kind,
                peer_cause=peer_cause,
            )

    def rejected_by_policy(self, destination: str, reply: LocalReply) -> None:
        """Count an ingress request that a rate limit or JWT check rejected, for the mesh's topology."""
        if self._own_config is not None and destination:
            self.refusals.add_ingress(self._own_config.service, destination, reply, time.time())

    def connection_ended(self, instance: str, received: int, seconds: float, ingress: IngressInfo | None) -> None:
        """Log a TCP connection that has ended; ``instance`` is empty if none accepted it."""
        if self.observer is None:
            return
        me, service = self._own_config, self._destination
        source = (me.service, me.service_id) if me else ("", "")
        origin = "app" if instance else "cut"
        call = (OUTBOUND, "tcp", *source, service, instance, "", "", 0, origin, received, seconds)
        self.observer(Entry(*call, ingress=ingress))
