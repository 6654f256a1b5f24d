"""The counters and log lines of the calls that arrive from the mesh for one service."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable, Mapping

from proxy.admission.callers import Callers
from proxy.config.configuration import Configuration
from proxy.http.counters import HttpCounters
from proxy.http.exchange import Exchange
from proxy.http.passive import PassiveHttpCounter
from proxy.logs.limited_log import LimitedLog
from proxy.message.local_reply import LocalReply
from proxy.telemetry.access_log import INBOUND, Entry, Observer
from proxy.telemetry.metrics import Labels, Metrics, PairStats
from raftstate.model.identity import Identity
from raftstate.model.observations import FailureStreak
from raftstate.model.plan import HTTP_PROTOCOLS
from raftstate.model.traffic import CallerCounts

log = logging.getLogger("lictor.proxy.inbound")


class InboundTraffic:
    """Counts connections and requests by calling service."""

    def __init__(self, config: Configuration, metrics: Metrics) -> None:
        self.callers = Callers()
        self.observer: Observer | None = None
        """Called for each call that has ended."""
        self.requests: dict[str, HttpCounters] = {}
        """By calling service."""
        self.serves_other_protocol = False
        """Whether the app has served a connection in a protocol other than HTTP."""
        self._config = config
        self._metrics = metrics
        self._bad_responses: dict[str, tuple[int, str]] = {}
        """For each calling service: its request count when the app last sent an invalid response, and the error."""
        self._log = LimitedLog(log)

    @property
    def _service(self) -> str:
        return self._config.self.service if self._config.self is not None else ""

    def connections_of(self, identity: Identity) -> PairStats:
        """Return the counters of a caller's connections."""
        return self._metrics.pair("inbound", identity.name, self._service)

    def requests_of(self, identity: Identity) -> HttpCounters:
        """Return the counters of a caller's requests."""
        return self.requests.setdefault(identity.name, HttpCounters())

    def passive_counter(self, identity: Identity) -> PassiveHttpCounter:
        """Return a request counter for a connection that is relayed unmodified."""
        return PassiveHttpCounter(self.requests, identity.name)

    def other_protocol_served(self) -> None:
        """Record that the app has served a connection in a protocol other than HTTP."""
        self.serves_other_protocol = True

    def _has_only_stray_requests(self, protocol: str) -> bool:
        """Whether the HTTP requests so far were sent to an app that does not speak HTTP, for example by a scanner."""
        if protocol in HTTP_PROTOCOLS or not self.serves_other_protocol:
            return False
        for counters in self.requests.values():
            for labels in counters.requests:
                if labels[1]:  # the status of a response
                    return False
        return True

    def rate_limited(self, exchange: Exchange, reply: LocalReply) -> None:
        """Record which limit rejected a request."""
        self.callers.record_limited_request(exchange.client.identity.name, self._service, reply, time.time())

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
            yield (("direction", "inbound"), ("source", source), ("destination", self._service)), counters

    def failures(self) -> Iterable[FailureStreak]:
        """Yield the ongoing streaks of failed requests."""
        for source, counters in self.requests.items():
            yield from counters.failures.streaks(counters.latency_count, time.time(), INBOUND, source, self._service)

    def report(self, abandoned: Mapping[str, int]) -> tuple[CallerCounts, ...]:
        """Return the counts by calling service. ``abandoned`` counts requests in flight whose caller has given up."""
        me = self._config.self
        if me is None:
            return ()
        pairs = (
            (source, stats)
            for (direction, source, destination), stats in self._metrics.pairs.items()
            if direction == "inbound" and source and destination == me.service
        )
        requests = self.requests
        if self._has_only_stray_requests(me.protocol):  # its calls are connections
            requests, abandoned = {}, {}
        return self.callers.report(me.service, me.protocol, pairs, requests, time.time(), me.service_id, abandoned)
