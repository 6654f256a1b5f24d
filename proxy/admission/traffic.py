"""The counters and log lines of the calls that arrive from the mesh for one service."""

import logging
import time
from collections.abc import Iterable, Mapping

from proxy.admission.callers import Callers
from proxy.config.configuration import Configuration
from proxy.http.counters import HttpCounters
from proxy.http.exchange import Exchange
from proxy.http.passive import PassiveHttpCounter
from proxy.http.waits import WaitCounters
from proxy.logs.limited_log import LimitedLog
from proxy.message.local_reply import LocalReply
from proxy.telemetry.access_log import INBOUND, Entry, Observer
from proxy.telemetry.metrics import Labels, Metrics, PairStats
from raftstate.model.proxy.observations import FailureStreak
from raftstate.model.proxy.plan import HTTP_PROTOCOLS
from raftstate.model.proxy.traffic import CallerCounts
from raftstate.model.values.identity import Identity

log = logging.getLogger("lictor.proxy.inbound")

HTTP_SILENCE_S = 10.0
"""How long an app that serves another protocol must send no HTTP response before its calls count as connections."""


class InboundTraffic:
    """Counts connections and requests by calling service."""

    def __init__(self, config: Configuration, metrics: Metrics) -> None:
        self.callers = Callers()
        self.observer: Observer | None = None
        """Called for each call that has ended."""
        self.requests: dict[str, HttpCounters] = {}
        """By calling service."""
        self.waits = WaitCounters()
        self._responses_at_other_protocol = -1
        """The number of HTTP responses when the app last served a connection in another protocol."""
        self._reported_responses = 0
        self._responded_at = 0.0
        """When a report last found new HTTP responses."""
        self._config = config
        self._metrics = metrics
        self._bad_responses: dict[str, tuple[int, str]] = {}
        """For each calling service: its request count when the app last sent an invalid response, and the error."""
        self._log = LimitedLog(log)

    @property
    def service(self) -> str:
        """The called service; empty until it is configured."""
        return self._config.self.service if self._config.self is not None else ""

    def connections_of(self, identity: Identity) -> PairStats:
        """Return the counters of a caller's connections."""
        return self._metrics.pair("inbound", identity.name, self.service)

    def requests_of(self, identity: Identity) -> HttpCounters:
        """Return the counters of a caller's requests."""
        counters = self.requests.setdefault(identity.name, HttpCounters())
        counters.waits = self.waits.of(identity.name, False)
        return counters

    def passive_counter(self, identity: Identity, port: str) -> PassiveHttpCounter:
        """Return a request counter for a connection that is relayed unmodified."""
        return PassiveHttpCounter(self.requests, identity.name, port)

    def other_protocol_served(self) -> None:
        """Record that the app has served a connection in a protocol other than HTTP."""
        self._responses_at_other_protocol = self._responses()

    def _has_only_stray_requests(self, protocol: str, now: float) -> bool:
        """Whether HTTP requests go to an app that does not speak HTTP at present, for example from a scanner."""
        if protocol in HTTP_PROTOCOLS:
            return False
        responses = self._responses()
        if responses != self._reported_responses:
            self._reported_responses, self._responded_at = responses, now
        return responses == self._responses_at_other_protocol and now >= self._responded_at + HTTP_SILENCE_S

    def _responses(self) -> int:
        total = 0
        for counters in self.requests.values():
            for labels, count in counters.requests.items():
                if labels[1]:  # the status of a response
                    total += count
        return total

    def rate_limited(self, exchange: Exchange, reply: LocalReply) -> None:
        """Record which limit rejected a request."""
        self.callers.record_limited_request(exchange.client.identity.name, self.service, reply, time.time())

    def bad_response(self, source: str, failure: str) -> None:
        """Record that the app sent no valid response to the most recent request from ``source``."""
        self._bad_responses[source] = self.requests[source].latency_count, failure

    def last_bad_response(self, source: str) -> str:
        """Return what was wrong with the response to the last request from ``source``; empty if it was valid."""
        count, failure = self._bad_responses.get(source, (0, ""))
        return failure if failure and self.requests[source].latency_count == count else ""

    def connection_refused(self, cause: str, text: str) -> None:
        """Count and log a rejected connection."""
        self._metrics.count("lictor_refused_total", direction="inbound", reason=cause)
        self._log.warning(text, f"refused: {text}")

    def connection_ended(self, identity: Identity, origin: str, received: int, started: float) -> None:
        """Log a TCP connection that has ended. ``started`` is 0 if it was rejected."""
        me = self._config.self
        if self.observer is None or me is None:
            return
        seconds = time.monotonic() - started if started else 0.0
        parties = (identity.name, identity.instance, me.service, me.service_id)
        self.observer(Entry(INBOUND, "tcp", *parties, "", "", 0, origin, received, seconds))

    def http_counters(self) -> Iterable[tuple[Labels, HttpCounters]]:
        """Yield all request counters with their labels."""
        for source, counters in self.requests.items():
            yield (("direction", "inbound"), ("source", source), ("destination", self.service)), counters

    def failures(self) -> Iterable[FailureStreak]:
        """Yield the ongoing streaks of failed requests."""
        for source, counters in self.requests.items():
            yield from counters.failures.streaks(counters.outcomes, time.time(), INBOUND, source, self.service)

    def report(self, abandoned: Mapping[str, int], open_bytes: Mapping[PairStats, int]) -> tuple[CallerCounts, ...]:
        """Return the counts by calling service.

        ``abandoned`` counts requests in flight whose caller has given up. ``open_bytes`` is what the connections
        that are still open have carried.
        """
        me = self._config.self
        if me is None:
            return ()
        pairs = (
            (source, stats)
            for (direction, source, destination), stats in self._metrics.pairs.items()
            if direction == "inbound" and source and destination == me.service
        )
        requests, now = self.requests, time.time()
        protocol = next((port.protocol for port in me.ports if port.protocol in HTTP_PROTOCOLS), me.protocol)
        if self._has_only_stray_requests(protocol, now):  # its calls are connections
            requests, abandoned = {}, {}
        return self.callers.report(me.service, protocol, pairs, requests, now, me.service_id, abandoned, open_bytes)
