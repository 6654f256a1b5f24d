# mypy: disable-error-code="explicit-override"
"""Reads requests from a client's connection in order, no faster than they are handled.

One request is active at a time. A pipelined request waits, unparsed if possible, until the previous one has its
response. Subclasses handle the active request.
"""

import logging
from collections import deque

from proxy.channels.socket_channel import close_gracefully
from proxy.http.client import Client
from proxy.http.h1.parser import SLICE_BYTES, Message, RequestParser
from proxy.http.manager import ConnectionManager
from proxy.http.timeouts import NEVER
from proxy.net.channel import NO_PEER, Channel, Data
from proxy.net.protocol import ChannelProtocol

log = logging.getLogger("lictor.proxy.http")


class RequestReader(ChannelProtocol):
    """The read side of a client connection, attached as its channel's peer. Used on the event loop only.

    It repeats the first three phases for each request:

    - Between requests: ``_active`` is None. ``deadline`` is the idle timeout or, with ``_awaiting_head``, the timeout
      for the rest of a head.
    - ``_connecting``: the active request waits for a filter or for an upstream connection. New bytes stay unparsed. A
      retry returns to this phase.
    - Forwarding: the active request's body is sent as it arrives, until ``_request_sent``. The response may begin
      sooner.
    - ``_tunnelled``: the protocol was switched. ``_active`` is None, and a tunnel is the channel's peer instead.
    - ``_done``: ``_active`` is None, the backlog is empty, and new bytes are ignored. This phase is final.

    The other flags can be set in any phase. ``_client_ended`` and ``_draining`` are never cleared, and close the
    connection after the requests that it still has to serve. ``_client_full`` keeps the next request from becoming
    active. ``_reading_paused`` is set while there is a backlog, or while ``_server_backpressure`` holds up the active
    request.
    """

    def __init__(self, manager: ConnectionManager, client: Client) -> None:
        self.client = client
        self._manager = manager
        self._now = manager.now
        self._channel = client.channel
        self._options = manager.options
        self._parser = RequestParser(self._options, manager.memory)
        self._backlog: deque[Data] = deque()
        """Received bytes that are not parsed yet."""
        self._active: Message | None = None
        """The request that is being handled."""
        self._request_sent = False
        """Whether the whole active request has been forwarded."""
        self._connecting = False
        """Whether a connection for the active request is being made."""
        self._server_backpressure = False
        """Whether the upstream connection is applying backpressure."""
        self._client_full = False
        """Whether the client is applying backpressure."""
        self._reading_paused = False
        self._client_ended = False
        self._draining = manager.draining
        """Whether the connection closes after the next response."""
        self._tunnelled = False
        self._awaiting_head = False
        """Whether the current deadline is the timeout for receiving a request head."""
        self._done = False
        self.deadline = self._deadline_after(self._options.idle_timeout_s)
        """When :meth:`expire` is due, by the loop's clock."""
        self.peer: Channel = NO_PEER
        client.channel.peer = self

    # Hooks for subclasses

    def _start_request(self, message: Message) -> None:
        """Handle a request that has become active. It may be one that must be rejected."""
        raise NotImplementedError

    def _continue_request(self, message: Message) -> None:
        """Handle new data for the active request."""
        raise NotImplementedError

    def _deadline_passed(self, message: Message) -> None:
        """Handle the active request's deadline."""
        raise NotImplementedError

    def _head_timed_out(self) -> None:
        """Reply to a request whose head took too long, and close."""
        raise NotImplementedError

    def _drop_server(self) -> None:
        """Close the upstream connection of the active request, if there is one."""
        raise NotImplementedError

    def _is_responding(self) -> bool:
        """Whether the final response to the active request has begun."""
        raise NotImplementedError

    def _half_close_upstream(self) -> None:
        """Half-close the upstream connection: no more requests follow, and the client may be gone. Idempotent."""
        raise NotImplementedError

    def abort(self, error: Exception | None = None) -> None:
        """Handle the loss of the client's connection."""
        raise NotImplementedError

    def terminate(self, error: Exception | None = None) -> None:
        """Abort both connections, with everything in flight."""
        raise NotImplementedError

    def pause_reading(self) -> None:
        """Handle backpressure from the client."""
        raise NotImplementedError

    def resume_reading(self) -> None:
        """Handle the end of backpressure from the client."""
        raise NotImplementedError

    # Channel: called by the client's connection

    def write(self, data: Data) -> None:
        """Receive request bytes."""
        if self._done:
            return
        try:
            if self._backlog or len(data) > SLICE_BYTES or self._blocked():
                self._backlog.append(data)
                self._pump()
            else:
                self._parser.feed(data)
                self._advance()
        except Exception as error:  # a bug here must end this connection, not the whole mux session
            log.exception("aborted an HTTP/1.1 connection")
            self.terminate(error)

    def write_eof(self) -> None:
        """Handle EOF from the client."""
        self._client_ended = True
        self._update_state()

    # For the connection's owner

    def drain(self) -> None:
        """Close when idle."""
        self._draining = True
        if self._active is None and not self._parser.head_started and not self._done and not self._tunnelled:
            self._close()

    def retire(self) -> None:
        """Close after the response in flight, or after the next one."""
        self._draining = True
        if self._active is not None:
            self.drain()

    def expire(self) -> None:
        """Handle a deadline that has passed."""
        if self._active is not None:
            self._deadline_passed(self._active)
        elif self._parser.head_started:
            self._head_timed_out()
        else:
            self._close()

    # Requests

    def _blocked(self) -> bool:
        """Whether received bytes must wait unparsed."""
        active = self._active
        if active is not None and (active.complete or self._connecting or self._server_backpressure):
            return True
        return bool(self._parser.messages) or self._parser.after_upgrade is not None

    def _pump(self) -> None:
        """Parse as much of the backlog as possible."""
        backlog = self._backlog
        while backlog and not self._done and not self._blocked():
            data = backlog.popleft()
            if len(data) > SLICE_BYTES:
                view = memoryview(data)
                backlog.appendleft(view[SLICE_BYTES:])
                data = view[:SLICE_BYTES]
            self._parser.feed(data)
            self._process_requests()
        self._update_state()

    def _advance(self) -> None:
        """Continue as far as possible after a change of state."""
        self._process_requests()
        if self._backlog:
            self._pump()
        else:
            self._update_state()

    def _process_requests(self) -> None:
        """Activate the next requests, and forward the active one's new data."""
        messages = self._parser.messages
        while not self._done:
            if self._active is None:
                if not messages or self._client_full:
                    break
                message = self._active = messages.popleft()
                self._request_sent = self._awaiting_head = False
                self._start_request(message)
            elif self._connecting:
                break
            else:
                self._continue_request(self._active)
                break

    def _update_state(self) -> None:
        """Decide from the current state whether to read and whether to close, and set the deadline."""
        if self._done:
            return
        active, parser = self._active, self._parser
        if not self._backlog:
            if active is None and not parser.messages:
                if self._client_ended or parser.stopped or (self._draining and not parser.head_started):
                    self._close()
                    return
                if parser.head_started and not self._awaiting_head:
                    self._awaiting_head = True
                    self.deadline = self._deadline_after(self._options.head_timeout_s)
            elif self._client_ended and active is not None:
                if not active.complete and not self._is_responding():  # a client may give up a rejected upload
                    self.terminate()
                    return
                if not parser.messages and not parser.after_upgrade:
                    self._half_close_upstream()
        paused = bool(self._backlog) or (
            self._server_backpressure and not self._request_sent and self._active is not None
        )
        if paused is not self._reading_paused:
            self._reading_paused = paused
            if paused:
                self._channel.pause_reading()
            else:
                self._channel.resume_reading()

    # Closing

    def _close(self) -> None:
        """Release everything. The channel still delivers what was written."""
        if not self._done:
            self._finish()
            close_gracefully(self._channel)

    def _finish(self) -> None:
        """Release everything: the connection is closing or lost."""
        if self._done:
            return
        self._done = True
        self._active = None
        self._connecting = False
        self.deadline = NEVER
        self._backlog.clear()
        self._parser.messages.clear()
        self._drop_server()
        self._parser.release()

    def _deadline_after(self, seconds: float) -> float:
        return self._now() + seconds if seconds else NEVER
