"""Outbound HTTP/1.1: each request of the app goes to an instance of its own, on connections that are kept.

A request is sent again, to another instance, only where that is safe: no byte of a response has arrived, all that was
sent of the request is stored (:data:`~proxy.router.attempts.REPLAY_BYTES`), and either no app can have processed it
(stream refused, instance not reached) or its method is idempotent (RFC 9110, section 9.2.2). A route may allow more:
retries after certain statuses, and for any method. Retries have a budget.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable

from proxy.clusters.h1_pool import Http1Instances, InstanceLease
from proxy.errors import ConnectFailed, StreamClosed, StreamRefused
from proxy.http.errors import OutOfMemoryBudget, UnwantedStatus
from proxy.http.h1.downstream import DownstreamConnection
from proxy.http.h1.parser import Message
from proxy.http.h1.upstream import UpstreamConnection
from proxy.http.manager import NEVER, OutboundManager
from proxy.http.options import LIMITED
from proxy.mux.core import MuxStream
from proxy.net.channel import Channel, Data
from proxy.router.attempts import REPLAY_BYTES
from proxy.router.decision import RouteDecision


class OutboundConnection(DownstreamConnection):
    """A connection of the app. Each of its requests may go to another instance."""

    def __init__(self, manager: OutboundManager[Http1Instances], channel: Channel) -> None:
        super().__init__(manager, channel, manager.stats, None, replay_bytes_max=REPLAY_BYTES)
        self._upstream = manager
        self._decision: RouteDecision | None = None
        self._lease: InstanceLease | None = None
        self._instance: Hashable = None
        """The instance of the last attempt."""
        self._in_flight = False
        self._has_slot = False
        """Whether the active request holds one of the upstream's connection slots."""
        self._waiting = False
        """Whether the active request waits for a connection slot."""
        self._attempts = 0
        self._tried: set[Hashable] = set()
        self._reason = ""
        """Why the last attempt failed."""
        self._reached = False
        """Whether the active request was sent to an instance."""
        self._idle_s = 0.0
        """Time that neither side of the request may stay silent; 0: no limit."""
        self._active_at = 0.0
        """Time of the last activity, where silence is limited."""
        self._respond_by = NEVER

    def _remote_party(self) -> tuple[str, str]:
        return self._options.service, str(getattr(self._instance, "instance", "")) if self._attempts else ""

    def _route(self, message: Message) -> None:
        manager, head = self._upstream, message.head
        assert head is not None
        tracer = self._tracer
        trace = self._trace = tracer.begin(head.fields) if tracer is not None else None
        self._attempts = 0
        if problem := manager.instances.unavailable():
            self._reached = False
            self._fail(problem)
            return
        if manager.in_flight >= manager.outbound.requests_max:
            self._reply_limited(f"has {manager.in_flight} requests in flight already")
            return
        self._in_flight = True
        manager.in_flight += 1
        self._tried = set()
        self._reason = ""
        self._reached = False
        decision = self._decision = manager.instances.decide(head, self._channel)
        self._idle_s = decision.idle_timeout_s if decision is not None else 0.0
        self._respond_by = NEVER
        if trace is not None:
            head.fields, head.lines = trace.fields(head.fields), trace.lines(head.fields, head.lines)
        self._launch(message, head.wire(head.target if decision is None else decision.prepare(head)))
        if self._idle_s and self._active is message:
            self._note_activity()
            self.deadline = min(self._respond_by, self._active_at + self._idle_s)
            self._manager.note_deadline(self.deadline)

    # Idle timeout

    def _note_activity(self) -> None:
        """Note activity of either side."""
        self._active_at = self._loop.time()

    def _forward(self, message: Message, out: list[bytes]) -> None:
        if self._idle_s and message.body:
            self._note_activity()
        super()._forward(message, out)

    def response_output(self, server: UpstreamConnection, pieces: list[bytes]) -> None:
        if self._idle_s:
            self._note_activity()
        super().response_output(server, pieces)

    def _activity_callback(self) -> Callable[[], None] | None:
        return self._note_activity if self._idle_s else None

    def response_switched(self, server: UpstreamConnection, rest: Data) -> None:
        super().response_switched(server, rest)
        if self._tunnelled and self._idle_s:
            self._note_activity()
            self.deadline = self._active_at + self._idle_s
            self._manager.note_deadline(self.deadline)

    def expire(self) -> None:
        if not self._idle_s or self._closing or (self._active is None and not self._tunnelled):
            super().expire()
            return
        now, quiet_by = self._loop.time(), self._active_at + self._idle_s
        if self._tunnelled:
            if quiet_by <= now:
                self.cut(StreamClosed(f"neither side said anything for {self._idle_s:g} s"))
            else:
                self.deadline = quiet_by
            return
        responding = self._server is not None and self._server.head is not None
        if responding and min(quiet_by, self._finish_by()) <= now:
            self.cut()
        elif quiet_by <= now:
            self._drop_server()
            self._reply(504, f"{self._options.service!r}: nothing was said for {self._idle_s:g} s", "timeout")
            self._advance()
        elif self._respond_by <= now and not responding:
            super().expire()
        else:
            self.deadline = min(quiet_by, self._finish_by() if responding else self._respond_by)

    def _connect(self, message: Message, *, reuse_tried: bool = False) -> None:
        """Start an attempt; ``reuse_tried``: if every instance was tried, one may be tried again."""
        if not self._has_slot and not self._take_slot():
            return
        if self._server is not None:
            lease = self._lease = self._upstream.instances.pick_again(self._instance, self._decision)
            if lease is not None:
                self._start_attempt(message, lease, self._server)
                return
            self._drop_server()
        lease = self._lease = self._upstream.instances.pick(self._tried, self._decision)
        if lease is None and reuse_tried:
            self._tried.clear()
            lease = self._lease = self._upstream.instances.pick(self._tried, self._decision)
        if lease is None:
            self._fail(self._reason or self._upstream.instances.why_none(self._decision))
            return
        self._start_attempt(message, lease, lease.open(self))

    def _start_attempt(self, message: Message, lease: InstanceLease, server: UpstreamConnection | None) -> None:
        """Send the request on ``server``, or on a connection that is still to be made."""
        if self._attempts:
            self._upstream.instances.retried()
        self._attempts += 1
        self._instance = lease.key
        self._tried.add(lease.key)
        if self._trace is not None:
            self._trace.sent_to(lease.key)
        if server is not None:
            self._send(message, server)
            if message.complete:
                self._await_response()
        elif self._upstream.pending >= self._upstream.outbound.pending_max:
            self._reply_limited(f"has {self._upstream.pending} requests waiting for a connection already")
        else:
            self._connecting = True
            self._upstream.pending += 1
            self._manager.tasks.spawn(self._dial(message, lease))

    def _fail(self, reason: str) -> None:
        """Reply that no instance takes the request."""
        if not self._reached:
            self._upstream.instances.refused(reason)
        self._reply(503, f"{self._options.service!r}: {reason}", "app-down")

    # Limits of the upstream

    def _reply_limited(self, problem: str) -> None:
        self._upstream.instances.refused(problem)
        self._reply(503, f"{self._options.service!r}: {problem}", LIMITED)

    def _take_slot(self) -> bool:
        """Take a connection slot for the active request. If none is free, queue the request or reply, and return
        False."""
        manager = self._upstream
        most = manager.outbound.connections_max
        if manager.slots_taken < most:
            manager.slots_taken += 1
            self._has_slot = True
            return True
        if not most or manager.pending >= manager.outbound.pending_max:
            self._reply_limited(
                f"uses {manager.slots_taken} connections, and {manager.pending} requests wait for one already"
            )
            return False
        self._waiting = self._connecting = True
        manager.enqueue(self)
        return False

    def admitted(self) -> None:
        """Go on with the active request, for which a connection slot was taken."""
        self._waiting = self._connecting = False
        self._has_slot = True
        message = self._active
        if message is None:
            self._release_limits()
            return
        self._connect(message)
        self._advance()

    def _send(self, message: Message, server: UpstreamConnection) -> None:
        decision = self._decision
        if decision is None:
            server.edit = server.discards_status = None
        else:
            server.edit = decision.edit if decision.edits else None
            server.discards_status = self._discards if decision.retry_statuses else None
        self._reached = True
        super()._send(message, server)

    def _discards(self, status: int) -> bool:
        """Whether a response with this status is discarded for another attempt, which is then taken from the retry
        budget."""
        decision = self._decision
        if decision is None or status not in decision.retry_statuses or self._lease is None:
            return False
        if not (self._may_attempt() and not self._is_over() and self._upstream.instances.may_retry()):
            return False
        self._lease.answered(status)
        return True

    def response_complete(self, server: UpstreamConnection) -> None:
        if server is self._server and server.head is not None and self._lease is not None:
            self._lease.answered(server.head.status)
        super().response_complete(server)

    def _attempts_max(self) -> int:
        said = self._decision.attempts_max if self._decision is not None else 0
        return said or self._upstream.outbound.attempts_max

    def _may_attempt(self) -> bool:
        return self._replay is not None and self._attempts < self._attempts_max()

    def _response_limit_s(self) -> float:
        said = self._decision.request_timeout_s if self._decision is not None else 0.0
        return said or self._options.response_timeout_s

    def _is_over(self) -> bool:
        return self._finish_by() <= self._loop.time()

    async def _dial(self, message: Message, lease: InstanceLease) -> None:
        server: UpstreamConnection | None = None
        ours = False
        try:
            server = await lease.connect(self)
        except (ConnectFailed, OSError) as error:
            reason = str(error) or type(error).__name__
            ours = isinstance(error, ConnectFailed) and error.ours
        finally:
            self._upstream.pending -= 1
        if self._done or self._lease is not lease or not self._connecting:
            if server is not None:
                server.close()
            return
        self._connecting = False
        if server is not None and not server.lost:
            self._send(message, server)
            if message.complete:
                self._await_response()
        elif ours:
            self._fail(reason)
        else:
            reason = reason if server is None else "the connection was lost at once"
            lease.failed(reason)
            self._retry_or_reply(message, reason, free=True)
        self._advance()

    def _retry_or_reply(
        self, message: Message, reason: str, *, free: bool = False, reuse_tried: bool = False
    ) -> None:
        """Start another attempt after one that no app can have answered, or reply with an error.

        ``free``: no app has processed the request, so the retry does not take from the budget: hundreds may be under
        way to an instance that begins to drain.
        """
        self._end_lease()
        self._reason = reason
        if not self._may_attempt():
            self._fail(reason)
        elif not free and not self._upstream.instances.may_retry():
            self._fail(f"{reason}; no more retries")
        else:
            self._connect(message, reuse_tried=reuse_tried)

    def _retry(self, server: UpstreamConnection, error: Exception | None, message: Message) -> bool:
        lease, head = self._lease, message.head
        assert head is not None
        if lease is None:
            return False
        if isinstance(error, UnwantedStatus):
            self._end_lease()
            self._reason = str(error)
            self._connect(message, reuse_tried=True)
            self._advance()
            return True
        if isinstance(error, StreamRefused):
            final = lease.refusal(error)
            if final is not None:
                self._end_lease()
                self._reply(*final, "denied" if final[0] == 403 else "app-down")
            else:
                self._retry_or_reply(message, str(error), free=True)
            self._advance()
            return True
        if isinstance(error, OutOfMemoryBudget):
            self._end_lease()  # not the instance's fault
            return False
        if server.request_count == 1:
            lease.silent(str(error) if error else "closed the connection")
        channel = server.channel
        unsent = isinstance(channel, MuxStream) and not channel.data_sent
        repeatable = unsent or head.idempotent or (self._decision is not None and self._decision.retry_resets)
        if server.response_began or not repeatable or self._replay is None:
            self._end_lease()
            return False
        # Where an idle connection had ended the instance may be well.
        idle = server.request_count > 1
        self._retry_or_reply(message, str(error) if error else "the connection was closed", reuse_tried=idle)
        self._advance()
        return True

    def _timed_out(self, message: Message) -> None:
        lease, head = self._lease, message.head
        assert head is not None
        if self._waiting:
            super()._timed_out(message)
            return
        if lease is not None:
            lease.silent("did not answer in time")
        self._end_lease()
        repeatable = head.idempotent or (self._decision is not None and self._decision.retry_resets)
        may = not self._is_over() and repeatable and self._may_attempt()
        if may and self._upstream.instances.may_retry():
            self._reason = "did not answer in time"
            self._connect(message, reuse_tried=True)
        else:
            super()._timed_out(message)

    def _await_response(self) -> None:
        self.deadline = NEVER
        super()._await_response()
        try_s = self._upstream.outbound.try_timeout_s
        if try_s:
            self.deadline = min(self.deadline, self._loop.time() + try_s)
        self._respond_by = self.deadline
        if self._idle_s:
            self.deadline = min(self.deadline, self._active_at + self._idle_s)
        if self.deadline != NEVER:
            self._manager.note_deadline(self.deadline)

    def _release_server(self, server: UpstreamConnection) -> None:
        if self._login and self._server is not None:
            self._end_lease()
        else:
            self._server = None
            self._end_lease(None if server.lost else server)
        self._release_limits()

    def _reply(self, status: int, error: str, origin: str, *, close: bool = False) -> None:
        self._end_lease()
        self._release_limits()
        super()._reply(status, error, origin, close=close)

    def _finish(self) -> None:
        super()._finish()
        self._end_lease()
        self._release_limits()

    def _end_lease(self, server: UpstreamConnection | None = None) -> None:
        lease, self._lease = self._lease, None
        if lease is not None:
            lease.done(server)

    def _release_limits(self) -> None:
        """Release what the active request counts for in the upstream's limits."""
        if self._in_flight:
            self._in_flight = False
            self._upstream.in_flight -= 1
        if self._waiting:
            self._waiting = False
            self._upstream.dequeue(self)
        elif self._has_slot:
            self._has_slot = False
            manager = self._upstream
            manager.slots_taken -= 1
            if manager.queue:
                manager.admit_queued()
