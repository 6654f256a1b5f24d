"""What the docstrings of `MuxStream`, `MuxSession` and `TcpCall` promise, as checks between a test's steps.

The product checks none of this, because these classes are on its hot path.
"""

from collections import Counter
from collections.abc import Collection, Iterable

from proxy.clusters.balancer import Instance
from proxy.mux.core import MuxStream
from proxy.mux.session import MuxSession
from proxy.net.channel import NO_PEER, Discard
from proxy.router.tcp import TcpCall

STREAM_FLAGS = ("accepted", "closed", "data_sent", "fin_in", "fin_requested", "fin_out", "_is_truncated")


class Invariants:
    """Checks objects, and remembers their flags for the next check. Use one for each generated case."""

    def __init__(self) -> None:
        self._flags: dict[object, set[str]] = {}

    def check_stream(self, stream: MuxStream, *, is_peer_paused: bool | None = None) -> None:
        """``is_peer_paused`` is None if the test does not track that."""
        self._check_none_cleared(stream, {flag for flag in STREAM_FLAGS if getattr(stream, flag)})
        is_known = stream.core.streams.get(stream.id) is stream
        assert is_known != stream.closed, "the core knows a stream exactly until it is closed"
        if stream.fin_out:
            assert stream.fin_requested, "a FIN is sent only after the local channel has ended"
            assert not stream._is_truncated, "a truncated stream sends no FIN"
        if stream.closed:
            _check_closed_stream(stream)
            return
        assert not (stream.fin_in and stream.fin_out), "a stream closes once both directions have ended"
        assert stream.fin_out == (stream.fin_requested and not stream.pending), "a FIN follows the pending data"
        if isinstance(stream.peer, Discard):
            assert stream.fin_requested, "a closing stream has requested its FIN"
        elif is_peer_paused is not None:
            assert is_peer_paused == bool(stream.pending), "the local channel is paused exactly while data is pending"

    def check_session(self, session: MuxSession) -> None:
        self._check_none_cleared(session, {"closed"} if session.closed else set())
        core = session.core
        is_held = session._is_buffer_full or session._is_frozen
        assert core.blocked == is_held, "a core is blocked exactly while the buffer is full or the session frozen"
        if phase_of_session(session) == "ending":
            assert core.accepts, "only the accepting side waits for the other to close"
            assert core.draining, "a session waits for its end only after a GOAWAY"
        if session.closed:
            assert not core.streams, "a closed session has no streams"
        elif session._transport is not None and not core.blocked and (core.out or core.waiting):
            assert session._flush_due, "a flush is due while there is output that can be sent"

    def check_call(self, call: TcpCall, *, is_app_paused: bool) -> None:
        self._check_none_cleared(call, set() if call.is_pending else {"no longer pending"})
        phase = phase_of_call(call)
        if phase == "ended":
            assert call not in call._calls.deadlines, "an ended call has no deadline"
            if call not in call._calls.connections:
                assert call.instance is None, "a call releases its instance at its end"
        elif phase == "accepted":
            _check_accepted_call(call)
        else:
            _check_pending_call(call)
            is_full = call._paused or call._stream_full
            assert is_app_paused == is_full, "the app is paused exactly while the replay buffer or the stream is full"

    def _check_none_cleared(self, subject: object, flags: set[str]) -> None:
        cleared = self._flags.get(subject, set()) - flags
        assert not cleared, f"these are never cleared: {sorted(cleared)}"
        self._flags[subject] = flags


def check_stream_ends(one: MuxStream, other: MuxStream) -> None:
    """Check that neither end of a stream has received what the other has not sent."""
    for sender, receiver in ((one, other), (other, one)):
        assert sender.fin_out or not receiver.fin_in, "a FIN arrives only after the other side has sent it"
        if phase_of_stream(receiver) == "accepted" and not receiver.core.accepts:
            assert sender.accepted, "only the accepting side accepts a stream"


def check_instances(instances: Iterable[Instance], calls: Collection[TcpCall]) -> None:
    """``calls`` must be all that use these instances."""
    active = Counter(call.instance for call in calls)
    waiting = Counter(call.instance for call in calls if call._is_waiting)
    for instance in instances:
        assert instance.active == active[instance], "an instance counts exactly its calls as active"
        assert instance.stats.waiting_connections == waiting[instance], "an instance counts exactly its waiting calls"


def phase_of_stream(stream: MuxStream) -> str:
    if stream.closed:
        return "closed"
    if isinstance(stream.peer, Discard):
        return "closing"
    return "accepted" if stream.accepted else "opened"


def phase_of_session(session: MuxSession) -> str:
    if session.closed:
        return "closed"
    if session._transport is None:
        return "new"
    return "ending" if session._ending else "running"


def phase_of_call(call: TcpCall) -> str:
    if not call.is_pending:
        return "accepted" if call.app.is_accepted and not call.app._closing else "ended"
    if call._stream is not None:
        return "opened"
    return "new" if call.instance is None else "connecting"


def _check_closed_stream(stream: MuxStream) -> None:
    queued = stream.core.out_bytes
    stream.write(b"late")
    assert not stream.pending, "a closed stream has nothing pending"
    assert stream.core.out_bytes == queued, "a closed stream ignores writes"
    assert stream not in stream.core.waiting, "a closed stream waits for no turn"
    assert stream.peer is NO_PEER, "a closed stream has released its peer"


def _check_pending_call(call: TcpCall) -> None:
    stream = call._stream
    assert call.app.peer is call, "a pending call is its app's peer"
    if call.instance is None:
        assert stream is None, "a call without an instance has no stream"
        assert call._session is None, "a call without an instance has no session"
    if stream is not None:
        assert phase_of_stream(stream) == "opened", "an opened call's stream waits for ACCEPT or REFUSE"
        assert call in call._calls.deadlines, "an opened call has a deadline"
        assert stream.fin_requested == call._eof, "an opened call's stream has been given the app's EOF"
    if call._session is not None:
        assert stream is None, "a call waits for the app's first bytes before it opens a stream"
        assert not call._replay, "a call waits for the app's first bytes only until they arrive"
        assert not call._eof, "a call does not wait for the first bytes of an app that has ended"


def _check_accepted_call(call: TcpCall) -> None:
    app = call.app
    assert app.peer is not call, "an accepted call is no longer its app's peer"
    assert app.peer.peer is app, "the app and the instance's channel are each other's peers"
    assert not call._replay, "an accepted call has nothing to replay"
    assert call.instance is not None, "an accepted call keeps its instance"
    assert call not in call._calls.deadlines, "an accepted call has no deadline"
