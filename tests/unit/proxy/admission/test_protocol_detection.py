"""Detecting a caller's HTTP version from its first bytes, and behaviour before they arrive."""

from functools import partial

import h2.config
import h2.connection
import h2.errors
import h2.events
import h2.settings

from proxy.admission.http import AppHttp
from proxy.http.counters import HttpCounters
from proxy.http.h2.frames import PREFACE
from proxy.http.options import HttpOptions
from proxy.net.channel import READ_LIMIT_BYTES, Channel, EarlyBuffer
from proxy.router.h2_app import AppHttp2Connection
from tests.support.http.inbound import Caller, InboundSide
from tests.support.promises import eventually
from tests.unit.proxy.http.h2.support_inbound import ALLOWED, DENIED, WEB, End, Sink


async def test_the_http_version_is_detected_from_the_first_bytes() -> None:
    for first, later, is_http2 in (
        (b"P", b"RI * HTTP/2.0\r\n\r\nSM\r\n\r\n", True),
        (b"PR", b"OPFIND / HTTP/1.1\r\nHost: a\r\n\r\n", False),
        (b"P", b"OST / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n", False),
        (b"GET / HTTP/1.1\r\n", b"Host: a\r\n\r\n", False),
    ):
        side = InboundSide(HttpOptions(service="db"))
        entry = AppHttp(side.manager)
        client, app = Sink(), Sink()
        ended: list[bool] = []

        async def dial(peer: Channel) -> Channel:
            return Sink()

        on_done = partial(ended.append, True)
        entry.serve(
            side.client(client, Caller(WEB, dial, lambda _: DENIED, HttpCounters(), on_done=on_done)),
            app,
            EarlyBuffer(app),
        )
        client.peer.write(first)
        client.peer.write(later)
        assert [isinstance(one, AppHttp2Connection) for one in side.connections] == [is_http2]
        assert client.out.startswith(b"HTTP/1.1 403 ") is not is_http2
        client.peer.abort()
        assert ended == [True]
        await entry.close()


async def test_data_that_the_app_sends_before_the_client_is_forwarded() -> None:
    app = End(client=False)
    app.conn.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: 1_000_000})
    early = EarlyBuffer(app)
    app.peer = early
    app.push()
    side = InboundSide(HttpOptions(service="db"))
    entry, client = AppHttp(side.manager), End(client=True)

    async def dial(peer: Channel) -> Channel:
        raise AssertionError("there is a connection to the app already")

    entry.serve(side.client(client, Caller(WEB, dial, lambda _: ALLOWED, HttpCounters())), app, early)
    client.push()
    app.push()
    assert app.of(h2.events.SettingsAcknowledged), "the filter has taken the app's settings"
    await entry.close()


async def test_an_app_that_was_lost_before_the_first_request_is_dialed_again() -> None:
    for beginning in (PREFACE, b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"):
        lost, client = Sink(), Sink()
        early = EarlyBuffer(lost)
        lost.peer = early
        side = InboundSide(HttpOptions(service="db"))
        entry = AppHttp(side.manager)
        dialed: list[Sink] = []

        async def dial(peer: Channel, dialed: list[Sink] = dialed) -> Channel:
            dialed.append(Sink())
            return dialed[0]

        entry.serve(side.client(client, Caller(WEB, dial, lambda _: ALLOWED, HttpCounters())), lost, early)
        lost.peer.abort(ConnectionResetError())
        first = beginning
        if beginning == PREFACE:
            conn = h2.connection.H2Connection(h2.config.H2Configuration(header_encoding="utf-8"))
            conn.initiate_connection()
            conn.send_headers(1, [(":method", "GET"), (":scheme", "http"), (":authority", "a"), (":path", "/")], True)
            first = conn.data_to_send()
        client.peer.write(first)
        await eventually(lambda dialed=dialed: bool(dialed and dialed[0].out))
        await entry.close()


def test_early_bytes_are_bounded_and_released_in_order() -> None:
    class Source(Sink):
        reading = True

        def pause_reading(self) -> None:
            self.reading = False

        def resume_reading(self) -> None:
            self.reading = True

    source, to = Source(), Sink()
    early = EarlyBuffer(source)
    early.write(b"a" * READ_LIMIT_BYTES)
    assert source.reading
    early.write(b"b")
    assert not source.reading
    early.write_eof()
    early.release(to)
    assert source.reading
    assert to.out == b"a" * READ_LIMIT_BYTES + b"b"
    assert to.ended
    early = EarlyBuffer(source)
    early.write(b"c")
    early.abort()
    early.release(to)
    assert to.aborted
