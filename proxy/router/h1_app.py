"""Inbound HTTP/1.1: requests from the mesh, each authorized, then sent to the app.

A request is authorized when it becomes active, by the policy of that moment, before any byte of it is sent on.
"""

from __future__ import annotations

import asyncio

from proxy.authz import Request
from proxy.errors import ProxyError, StreamClosed
from proxy.filters.mirror import RequestCopy
from proxy.http.caller import Caller
from proxy.http.h1.downstream import DownstreamConnection
from proxy.http.h1.head import lines_to
from proxy.http.h1.parser import Message
from proxy.http.h1.upstream import UpstreamConnection
from proxy.http.local_reply import OwnReply
from proxy.http.manager import NEVER, ConnectionManager
from proxy.http.replies import denial, told
from proxy.mux import frames
from proxy.mux.core import MuxStream
from proxy.mux.peername import peername_of
from proxy.net.channel import Channel, Data


class InboundConnection(DownstreamConnection):
    """A connection from the mesh. It keeps one connection to the app."""

    def __init__(self, manager: ConnectionManager, channel: Channel, caller: Caller) -> None:
        super().__init__(manager, channel, caller.stats, caller.on_done, replay_bytes_max=0)
        self.caller = caller
        self._copy: RequestCopy | None = None
        """The copy of the active request, if there will be one."""
        self._delay: asyncio.TimerHandle | None = None
        """Goes on with a request that a fault delays."""
        self._delayed = False
        """Whether the active request has met its injected fault."""
        self._sent_target = b""
        """Target of the active request, or of the one that began the tunnel, as sent to the app."""
        self._switched_by: Request | None = None
        """The request that began the tunnel."""

    def unanswered(self, since: float) -> bool:
        """Whether a request from before ``since`` (the loop's time) has no answer, though the caller has ended its
        side."""
        server = self._server
        return (
            self._client_ended
            and self._active is not None
            and self._started <= since
            and (server is None or server.head is None)
        )

    def recheck(self) -> int:
        """Authorize what is under way again and end it if it is now denied; return how many requests ended.

        A caller that has received nothing of the response gets a 403; otherwise the connection is cut.
        """
        active = self._active
        head = active.head if active is not None else None
        request = head.request() if head is not None else self._switched_by
        if request is None or self._closing:
            return 0
        if self.caller.still_allowed(request, self._sent_target):
            if active is not None:
                active.keep_trailers = False  # trailers come after the decision
            return 0
        server = self._server
        if active is None or (server is not None and server.head is not None):
            self.cut(StreamClosed("the intention allows the request no more"))
        else:
            self._drop_server()
            self._connecting = False
            self._reply(*denial(self._options.service, self.caller.identity), "denied")
            self._advance()
        return 1

    def response_switched(self, server: UpstreamConnection, rest: Data) -> None:
        if server is self._server and self._active is not None and self._active.head is not None:
            self._switched_by = self._active.head.request()
        super().response_switched(server, rest)

    def adopt(self, channel: Channel) -> None:
        """Use an existing connection to the app for the first request. Call before any bytes arrive."""
        server = UpstreamConnection(self, self._options, self._manager.memory)
        server.channel = channel
        channel.peer = server
        self._server = server

    def _remote_party(self) -> tuple[str, str]:
        return self.caller.source

    def _route(self, message: Message) -> None:
        head = message.head
        assert head is not None
        request = head.request()
        tracer = self._tracer
        trace = self._trace = tracer.begin(head.fields) if tracer is not None else None
        if trace is not None and trace.recorded:
            trace.peer = peername_of(self._channel)
        decision = self.caller.admit(request, self._manager, self._started, delayed=self._delayed)
        if isinstance(decision, OwnReply):
            self._reply_or_delay(message, decision)
            return
        target = head.target
        if decision.permissions:
            target = request.forward_target.encode("latin-1")
            message.keep_trailers = False
        fields = head.fields  # they stay: permissions decide on what was received
        if decision.edit is not None:
            head.lines = decision.edit.lines(fields)
            target, fields = decision.edit.target(target), decision.edit.fields(fields)
        self._sent_target = target
        if trace is not None:
            head.lines = trace.lines(fields, head.lines)
        if self._options.host:
            head.lines = lines_to(self._options.host, head.lines)
        wire = head.wire(target, self.caller.header)
        copies = self._manager.copies
        if copies is not None:
            self._copy = None if head.upgrade or head.method == b"CONNECT" else copies.begin(request, wire)
        self._launch(message, wire)

    def _store_for_replay(self, pieces: list[bytes]) -> None:
        if self._copy is not None:
            self._copy.add(pieces)
        super()._store_for_replay(pieces)

    def _reply_or_delay(self, message: Message, reply: OwnReply) -> None:
        if reply.delay_s:
            self._connecting = True
            self.deadline = NEVER
            self._end_delay()
            self._delay = self._loop.call_later(reply.delay_s, self._after_delay, message, reply)
            return
        self._retry_after_s = reply.wait_s
        if reply.for_outsiders:
            super()._reply(reply.status, reply.text, reply.origin)
        else:
            self._reply(reply.status, reply.text, reply.origin)

    def _end_delay(self) -> None:
        """Let go of a delayed request."""
        delay, self._delay = self._delay, None
        if delay is not None:
            delay.cancel()

    def _finish(self) -> None:
        self._end_delay()
        super()._finish()

    def _after_delay(self, message: Message, fault: OwnReply) -> None:
        """Go on with a request that a fault has delayed; what holds now decides on it."""
        self._delay = None
        if self._done or self._closing or self._active is not message or not self._connecting:
            return
        self._connecting = False
        if fault.status:
            self._reply(fault.status, fault.text, fault.origin)
        else:
            self._delayed = True
            self._route(message)
            self._delayed = False
        self._advance()

    def _reply(self, status: int, error: str, origin: str, *, close: bool = False) -> None:
        head = self._active.head if self._active is not None else None
        super()._reply(status, error if head is None else told(status, error, head.fields), origin, close=close)

    def _connect(self, message: Message) -> None:
        server = self._server
        if server is not None and server.reusable:
            self._send(message, server)
        else:
            self._connecting = True
            self._manager.tasks.spawn(self._dial(message))

    async def _dial(self, message: Message) -> None:
        service = self._options.service
        server = UpstreamConnection(self, self._options, self._manager.memory)
        problem = why = ""
        try:
            async with asyncio.timeout(self._options.dial_timeout_s or None):
                server.channel = await self.caller.dial(server)
        except TimeoutError:
            problem = "did not take the connection in time"
        except (OSError, ProxyError) as error:
            problem, why = "cannot be reached", f": {getattr(error, 'strerror', None) or error}"
            self._manager.burst_log.warning(f"app of {service!r} cannot be reached: {error}")
        if self._done or self._active is not message or not self._connecting:
            server.close()
            return
        if problem and isinstance(self._channel, MuxStream):
            # The app of another instance may be reachable, and nothing of this request has reached ours.
            self._count(503, "app-down")
            self._channel.reset(frames.APP_DOWN, f"app {problem}{why}")
            self._finish()
            return
        if problem:
            self._reply(503, f"{service!r} {problem}", "app-down")
        elif server.lost:
            self._reply(502, f"{service!r} closed the connection", "app-down")
        else:
            self._send(message, server)
        self._advance()

    def _retry(self, server: UpstreamConnection, error: Exception | None, message: Message) -> bool:
        head = message.head
        assert head is not None
        if server.request_count > 1 and not server.response_began and head.idempotent and not head.has_body:
            # The app closed an idle connection just as the request was sent, and processed none of it.
            self._connect(message)
            return True
        return False

    def _release_server(self, server: UpstreamConnection) -> None:
        """Keep the connection for the next request."""
        copy = self._copy
        if copy is not None:
            self._copy = None
            copies, message, answer = self._manager.copies, self._active, server.head
            if copies is not None and message is not None and message.complete and answer is not None:
                copies.send(copy, answer.status, self._loop.time() - self._started)
