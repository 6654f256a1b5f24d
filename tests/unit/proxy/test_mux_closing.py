"""What each end of a mux stream sees when the stream is closed or aborted."""

import asyncio

import pytest

from proxy.errors import StreamClosed, Truncated
from proxy.mux.core import CLOSE_STALL_S, MuxStream
from proxy.mux.flow import BASE_WINDOW_BYTES
from proxy.net.closing import CHECK_S, LINGER_S, Closings
from tests.support.sidecars.mux_wire import Wire
from tests.support.timing.virtual_time import in_virtual_time

LARGE = b"x" * (3 * BASE_WINDOW_BYTES)
"""More than a stream may send before it gets credit."""


class Call(Wire):
    """An accepted stream. ``stream`` is its accepting end, which is joined to ``app``."""

    def __init__(self) -> None:
        super().__init__()
        self.caller = self.open()
        self.settle()
        (self.app,) = self.servers
        self.stream: MuxStream = self.app.stream

    @property
    def is_released(self) -> bool:
        return not self.client.streams and not self.server.streams


@pytest.mark.parametrize("body", [b"small", LARGE], ids=["sent", "waiting"])
def test_a_truncated_response_is_delivered_and_then_reported_as_truncated(body: bytes) -> None:
    call = Call()
    call.stream.write(body)
    call.stream.abort(Truncated("the app has died"))
    call.settle()
    assert call.caller.got == body
    assert isinstance(call.caller.error, Truncated)
    assert not call.caller.ended, "an EOF would make the response look complete"
    assert call.is_released


@pytest.mark.parametrize(
    ("error", "has_ended"),
    [(None, False), (StreamClosed("gone"), False), (Truncated("gone"), True)],
    ids=["no error", "another error", "truncated after the EOF"],
)
def test_any_other_abort_drops_the_waiting_data(error: Exception | None, has_ended: bool) -> None:
    call = Call()
    call.stream.write(LARGE)
    if has_ended:
        call.stream.write_eof()
    call.stream.abort(error)
    call.settle()
    assert len(call.caller.got) < len(LARGE)
    assert type(call.caller.error) is StreamClosed
    assert not call.caller.ended
    assert call.is_released


def test_a_closed_stream_delivers_its_data_and_discards_what_arrives() -> None:
    call = Call()
    call.stream.pause_reading()
    call.stream.write(LARGE)
    call.stream.close()
    call.caller.stream.write(LARGE)
    call.settle()
    assert (call.caller.got == LARGE, call.caller.ended, call.caller.error) == (True, True, None)
    call.stream.close()
    assert call.stream.discarded_bytes() == len(LARGE)
    assert not call.is_released
    call.caller.stream.write_eof()
    call.settle()
    assert call.is_released
    assert (call.app.got, call.app.ended, call.app.error) == (b"", False, None)


@pytest.mark.parametrize(("body", "limit_s"), [(b"small", LINGER_S), (LARGE, CLOSE_STALL_S)], ids=["sent", "waiting"])
@in_virtual_time
async def test_a_closed_stream_waits_for_the_other_end_only_up_to_a_limit(body: bytes, limit_s: float) -> None:
    call = Call()
    call.server.closings = Closings()
    call.caller.stream.pause_reading()
    call.stream.write(body)
    call.stream.close()
    call.settle()
    await asyncio.sleep(limit_s - CHECK_S)
    assert not call.stream.closed
    await asyncio.sleep(3 * CHECK_S)
    call.settle()
    assert call.is_released


@in_virtual_time
async def test_a_stream_is_not_watched_after_both_ends_have_closed() -> None:
    call = Call()
    call.server.closings = Closings()
    call.stream.close()
    assert list(call.server.closings._watched) == [call.stream]
    call.caller.stream.write_eof()
    call.settle()
    assert not call.server.closings._watched
