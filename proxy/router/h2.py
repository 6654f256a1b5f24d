"""Outbound HTTP/2: each stream of the app goes to an instance of its own, on upstream connections that are shared.

A request is sent again, to another instance, only where that is safe: no part of a response has gone to the app, all
that was sent of the request is stored (:data:`REPLAY_BYTES`), and either no app has processed it
(connection refused, REFUSED_STREAM, excluded by a GOAWAY: RFC 9113, sections 8.7 and 6.8) or its method is
idempotent. A route may allow more: retries after certain HTTP or gRPC statuses, and for any method. What was not
processed and cannot be sent again is answered with REFUSED_STREAM. Retries have a budget.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from time import monotonic
from typing import Final

from h2.errors import ErrorCodes

from proxy.errors import ConnectFailed, StreamRefused
from proxy.http.errors import why_unusable
from proxy.http.h2.downstream import GOAWAY_RETRIES_MAX, Http2DownstreamConnection
from proxy.http.h2.errors import StreamError
from proxy.http.h2.events import ResponseReceived
from proxy.http.h2.fields import FieldList
from proxy.http.h2.upstream import Exchange, ExchangeOwner, Http2UpstreamConnection, ReplayBuffer
from proxy.http.manager import NEVER, OutboundManager
from proxy.http.options import LIMITED
from proxy.net.channel import Channel
from proxy.router.attempts import REPLAY_BYTES
from proxy.router.instances2 import InstancePool, Lease, RouteDecision

STREAMS_MAX: Final = 512
"""Concurrent streams of one connection of the app: a gRPC channel uses a single connection for all its calls."""


class OutboundExchange(Exchange):
    """An exchange with its route and its attempts."""

    def __init__(self, owner: ExchangeOwner, client_stream_id: int, started: float) -> None:
        super().__init__(owner, client_stream_id, started)
        self.reached = False
        """Whether the request was sent to an instance."""
        self.in_flight = False
        """Whether it counts for the upstream's limits."""
        self.decision: RouteDecision | None = None
        self.lease: Lease | None = None
        self.attempts = 0
        self.instance: Hashable = None
        """The instance of the last attempt."""
        self.tried: set[Hashable] = set()
        """Instances of earlier attempts."""
        self.reason = ""
        """Why the last attempt failed."""
        self.respond_by = NEVER
        """Deadline for the start of the response."""
        self.idle_timeout_s = 0.0
        self.has_time_limit = False
        """Whether anything limits the exchange's time."""


class OutboundHttp2Connection(Http2DownstreamConnection):
    """A connection of the app. Each of its streams may go to another instance."""

    resets_max = 1024
    """Twice :data:`STREAMS_MAX`."""

    def __init__(
        self,
        manager: OutboundManager[InstancePool],
        channel: Channel,
        on_done: Callable[[], None] | None,
        *,
        streams_max: int = STREAMS_MAX,
    ) -> None:
        self._upstream = manager
        self._channel = channel
        super().__init__(manager, channel, manager.stats, on_done, streams_max=streams_max)

    def _client_name(self) -> str:
        return f"our app, to {self._options.service!r}"

    def _remote_party(self, exchange: Exchange) -> tuple[str, str]:
        assert isinstance(exchange, OutboundExchange)
        return self._options.service, str(getattr(exchange.instance, "instance", ""))

    def _new_exchange(self, stream_id: int) -> Exchange:
        return OutboundExchange(self, stream_id, self.now)

    def _route(self, exchange: Exchange) -> None:
        assert isinstance(exchange, OutboundExchange)
        upstream, head = self._upstream, exchange.head
        limits = upstream.outbound
        pool = upstream.instances
        if problem := pool.unavailable():
            self._fail(exchange, problem)
            return
        if upstream.in_flight >= limits.requests_max:
            self._reply_limited(exchange, f"has {upstream.in_flight} requests in flight already")
            return
        upstream.in_flight += 1
        exchange.in_flight = True
        decision = pool.route(head, self._channel)
        if decision is None:
            fields = head.sent(head.target, b"")
            limit_s = self._options.response_timeout_s
        else:
            exchange.decision = decision
            exchange.idle_timeout_s = decision.idle_timeout_s
            limit_s = decision.request_timeout_s or self._options.response_timeout_s
            target, changed = decision.target(head.target), decision.request_fields(head.fields)
            fields = head.sent(target, b"") if changed is head.fields else head.with_fields(target, changed)
        if exchange.trace is not None:
            fields = FieldList(exchange.trace.fields(fields.fields))
        exchange.sent_fields = fields
        exchange.has_time_limit = limit_s > 0 or exchange.idle_timeout_s > 0 or limits.try_timeout_s > 0
        if not exchange.no_body:
            exchange.replay = ReplayBuffer(REPLAY_BYTES)
        self._connect(exchange)

    # Attempts

    def _connect(self, exchange: OutboundExchange, *, reuse_tried: bool = False, paid: bool = True) -> None:
        """Start an attempt; ``reuse_tried``: if every instance was tried, one may be tried again, which takes from
        the retry budget unless that was ``paid`` before."""
        pool = self._upstream.instances
        retries = len(exchange.tried) > 0
        lease = pool.pick(exchange.tried, exchange.decision)
        if lease is None and reuse_tried and (paid or pool.may_retry()):
            exchange.tried.clear()
            lease = pool.pick(exchange.tried, exchange.decision)
        if lease is None:
            self._fail(exchange, exchange.reason or pool.why_none(exchange.decision))
            return
        if retries:
            pool.retried()
        exchange.lease = lease
        exchange.instance = lease.key
        exchange.attempts += 1
        if exchange.trace is not None:
            exchange.trace.sent_to(lease.key)
        server = lease.ready_connection()
        if server is not None:
            self._launch(exchange, server)
        elif self._upstream.pending >= self._upstream.outbound.pending_max:
            self._reply_limited(exchange, f"has {self._upstream.pending} requests waiting for a connection already")
        else:
            self._upstream.pending += 1
            if exchange.has_time_limit:
                self._set_deadline(exchange, self._finish_by(exchange))
            self._manager.tasks.spawn(self._dial(exchange, lease))

    async def _dial(self, exchange: OutboundExchange, lease: Lease) -> None:
        server: Http2UpstreamConnection | None = None
        reason, ours = "", False
        try:
            server = await lease.connect()
        except (ConnectFailed, OSError) as error:
            reason = str(error) or type(error).__name__
            ours = isinstance(error, ConnectFailed) and error.ours
        finally:
            self._upstream.pending -= 1
        if exchange.lease is not lease or exchange.over:
            return
        self.now = monotonic()
        if server is not None:
            self._launch(exchange, server)
        elif ours:
            self._fail(exchange, reason)
        else:
            lease.failed(reason)
            self._retry_or_fail(exchange, reason, free=True)
        self.flush()

    def _launch(self, exchange: OutboundExchange, server: Http2UpstreamConnection) -> None:
        if not self._send(exchange, server):
            self._retry_or_fail(exchange, "the connection takes no more requests", reuse_tried=True, free=True)
            return
        exchange.reached = True
        if exchange.has_time_limit and exchange.server is not None:
            self._update_deadline(exchange)

    def _retry_or_fail(
        self,
        exchange: OutboundExchange,
        reason: str,
        *,
        reuse_tried: bool = False,
        free: bool = False,
        paid: bool = False,
    ) -> None:
        """Start another attempt after one that failed, or reply with an error.

        ``free``: the request was not processed, so the retry does not take from the budget; hundreds may be under way
        to an instance that begins to drain, or wait for one connection to it. ``paid``: nor does a retry at the same
        instance.
        """
        exchange.reason = reason
        self._end_lease(exchange)
        if not exchange.can_be_resent or exchange.attempts >= self._attempts_max(exchange):
            self._fail(exchange, reason)
        elif not free and not self._upstream.instances.may_retry():
            self._fail(exchange, f"{reason}; no more retries")
        else:
            self._resend(exchange, reuse_tried=reuse_tried, paid=paid or not free)

    def _resend(self, exchange: OutboundExchange, *, reuse_tried: bool, paid: bool = True) -> None:
        exchange.rewind()
        exchange.deadline = exchange.respond_by = NEVER
        self._connect(exchange, reuse_tried=reuse_tried, paid=paid)

    def _attempts_max(self, exchange: OutboundExchange) -> int:
        decision = exchange.decision
        return decision.attempts_max if decision and decision.attempts_max else self._upstream.outbound.attempts_max

    def _may_attempt(self, exchange: OutboundExchange) -> bool:
        return (
            exchange.can_be_resent
            and exchange.attempts < self._attempts_max(exchange)
            and self._finish_by(exchange) > self.now
        )

    def _is_repeatable(self, exchange: OutboundExchange) -> bool:
        """Whether the request may be sent again though an app may have processed it."""
        return exchange.head.idempotent or (exchange.decision is not None and exchange.decision.retry_resets)

    # Time

    def _finish_by(self, exchange: OutboundExchange) -> float:
        decision = exchange.decision
        limit_s = decision.request_timeout_s if decision is not None else 0.0
        limit_s = limit_s or self._options.response_timeout_s
        return exchange.complete_at + limit_s if limit_s else NEVER

    def _update_deadline(self, exchange: OutboundExchange) -> None:
        """Set the exchange's next deadline."""
        finish_by = self._finish_by(exchange)
        if exchange.request_received and not exchange.status and exchange.respond_by == NEVER:
            try_s = self._upstream.outbound.try_timeout_s
            exchange.respond_by = min(finish_by, self.now + try_s) if try_s else finish_by
        quiet_by = exchange.active_at + exchange.idle_timeout_s if exchange.idle_timeout_s else NEVER
        self._set_deadline(exchange, min(exchange.respond_by, quiet_by, finish_by))

    def _timed_out(self, exchange: Exchange) -> None:
        assert isinstance(exchange, OutboundExchange)
        now, idle_s = self.now, exchange.idle_timeout_s
        if exchange.respond_by > now:
            if exchange.status and self._finish_by(exchange) <= now:
                super()._timed_out(exchange)
            elif not idle_s or exchange.active_at + idle_s > now:
                self._update_deadline(exchange)
            else:
                text = f"{self._options.service!r}: nothing was said for {idle_s:g} s"
                if exchange.status:
                    self._release_server(exchange, ErrorCodes.CANCEL)
                    self._end_early(exchange, 504, text)
                else:
                    self._reply(exchange, 504, text, "timeout")
            return
        if exchange.lease is not None and exchange.server is not None:
            exchange.lease.silent("did not answer in time")
        may = self._is_repeatable(exchange) and self._may_attempt(exchange)
        if may and self._upstream.instances.may_retry():
            self._release_server(exchange, ErrorCodes.CANCEL)
            self._end_lease(exchange)
            exchange.reason = "did not answer in time"
            self._resend(exchange, reuse_tried=True)
        else:
            super()._timed_out(exchange)

    def _request_progress(self, exchange: Exchange) -> None:
        assert isinstance(exchange, OutboundExchange)
        if exchange.has_time_limit:
            exchange.active_at = self.now
            if exchange.server is not None and exchange.request_received:
                self._update_deadline(exchange)

    # ExchangeOwner

    def response_began(self, exchange: Exchange, event: ResponseReceived) -> None:
        assert isinstance(exchange, OutboundExchange)
        status, lease = event.status, exchange.lease
        if status >= 200:
            grpc_status = event.message.grpc_status if event.end else b""
            discard = exchange.decision is not None and self._discards(exchange, status, grpc_status)
            if lease is not None and (discard or not exchange.head.grpc):
                lease.answered(_as_http(status, grpc_status))  # for a gRPC call that is passed on, the end counts
            if discard:
                self._release_server(exchange, ErrorCodes.CANCEL)
                self._end_lease(exchange)
                exchange.reason = f"answered {f'gRPC status {grpc_status.decode()}' if grpc_status else status}"
                self._resend(exchange, reuse_tried=True)
                return
        super().response_began(exchange, event)
        if exchange.has_time_limit:
            exchange.active_at = self.now
            if exchange.status and not exchange.over:
                exchange.respond_by = NEVER
                self._update_deadline(exchange)

    def _discards(self, exchange: OutboundExchange, status: int, grpc_status: bytes) -> bool:
        """Whether a response is discarded for another attempt, which is then taken from the retry budget."""
        decision = exchange.decision
        if decision is None:
            return False
        if not (status in decision.retry_statuses or (grpc_status and grpc_status in decision.retry_grpc)):
            return False
        return self._may_attempt(exchange) and self._upstream.instances.may_retry()

    def response_data(self, exchange: Exchange, data: bytes, flow: int, *, end: bool) -> None:
        exchange.active_at = self.now
        super().response_data(exchange, data, flow, end=end)

    def response_trailers(self, exchange: Exchange, message: FieldList) -> None:
        exchange.active_at = self.now
        super().response_trailers(exchange, message)

    def _response_sent(self, exchange: Exchange) -> None:
        if exchange.head.grpc and exchange.origin == "app":
            assert isinstance(exchange, OutboundExchange)
            if exchange.lease is not None:
                exchange.lease.answered(_as_http(exchange.status, exchange.grpc_status))
        super()._response_sent(exchange)

    def _edit_response(self, exchange: Exchange, message: FieldList) -> FieldList:
        assert isinstance(exchange, OutboundExchange)
        decision = exchange.decision
        return message if decision is None else FieldList(decision.response_fields(message.fields))

    def not_processed(self, exchange: Exchange, *, going_away: bool) -> None:
        assert isinstance(exchange, OutboundExchange)
        if exchange.response_received:
            exchange.request_ended = True
        elif not exchange.can_be_resent:
            self._refuse(exchange)
        else:
            if going_away and exchange.not_processed_count < GOAWAY_RETRIES_MAX:
                exchange.not_processed_count += 1
                exchange.attempts -= 1
            reason = f"{self._remote_party(exchange)[1]} takes no more requests"
            self._retry_or_fail(exchange, reason, reuse_tried=True, free=True, paid=True)

    def server_reset(self, exchange: Exchange, code: ErrorCodes | int) -> None:
        assert isinstance(exchange, OutboundExchange)
        resets = exchange.decision is not None and exchange.decision.retry_resets
        if resets and not exchange.status and self._may_attempt(exchange):
            self._retry_or_fail(exchange, "the instance ended the request", reuse_tried=True)
        else:
            super().server_reset(exchange, code)

    def _server_lost(self, exchange: Exchange, error: Exception | None) -> None:
        assert isinstance(exchange, OutboundExchange)
        lease = exchange.lease
        reason = why_unusable(error, began=False)
        if isinstance(error, StreamRefused):
            final = lease.refusal(error) if lease is not None else None
            if final is not None:
                self._reply(exchange, final[0], final[1], "denied" if final[0] == 403 else "app-down")
            else:
                self._retry_or_fail(exchange, reason, free=True)
            return
        if lease is not None:
            lease.silent(reason)
        if self._is_repeatable(exchange) and self._may_attempt(exchange):
            self._retry_or_fail(exchange, reason, reuse_tried=True)
        else:
            self._reply(exchange, 502, self._manager.unusable(reason), "app-down")

    def _response_interrupted(self, exchange: Exchange, error: Exception | None) -> None:
        reason = str(error) if isinstance(error, StreamError) else "the connection to the instance was lost"
        self._end_early(exchange, 503, f"{self._options.service!r}: {reason}")

    # Ends

    def _fail(self, exchange: OutboundExchange, reason: str) -> None:
        if not exchange.reached:
            self._upstream.instances.refused(reason)
        self._reply(exchange, 503, f"{self._options.service!r}: {reason}", "app-down")

    def _reply_limited(self, exchange: Exchange, reason: str) -> None:
        self._upstream.instances.refused(reason)
        self._reply(exchange, 503, f"{self._options.service!r}: {reason}", LIMITED)

    def _exchange_ended(self, exchange: Exchange) -> None:
        assert isinstance(exchange, OutboundExchange)
        if exchange.in_flight:
            exchange.in_flight = False
            self._upstream.in_flight -= 1
        if exchange.lease is not None:
            exchange.lease.done()
            exchange.lease = None

    @staticmethod
    def _end_lease(exchange: OutboundExchange) -> None:
        """Release the instance of an attempt that failed; the next attempt prefers others."""
        lease, exchange.lease = exchange.lease, None
        if lease is not None:
            exchange.tried.add(lease.key)
            lease.done()


_AS_HTTP: Final = {b"2": 500, b"4": 504, b"13": 500, b"14": 503, b"15": 500, b"8": 503}


def _as_http(status: int, grpc_status: bytes) -> int:
    """Return the HTTP status that corresponds to a gRPC call's statuses: failures of the instance are 5xx."""
    return _AS_HTTP.get(grpc_status, status) if grpc_status else status
