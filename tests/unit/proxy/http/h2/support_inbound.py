"""An inbound HTTP/2 connection between a scripted client and a scripted app."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import h2.config
import h2.connection
import h2.errors
import h2.events
import h2.settings
from hyperframe.frame import GoAwayFrame
from hypothesis import strategies as st

from proxy.authz import Decision, Request
from proxy.http.counters import HttpCounters
from proxy.http.options import HttpOptions
from proxy.net.channel import Channel, Data
from proxy.router.h2_app import AppHttp2Connection
from raftstate.model.values.identity import Identity
from tests.support.http.inbound import Caller, InboundHttp2
from tests.support.promises import PATIENCE_S

ALLOWED = Decision(True, None, "test")
DENIED = Decision(False, None, "test")


WEB = Identity(service="web", trust_domain="td", datacenter="dc1")


class Connection(h2.connection.H2Connection):
    """h2's, but a GOAWAY leaves the streams under way alone (RFC 9113, section 6.8); h2 would end them all."""

    def _receive_goaway_frame(self, frame: GoAwayFrame) -> tuple[list[Any], list[h2.events.Event]]:
        event = h2.events.ConnectionTerminated()
        event.error_code = frame.error_code
        event.last_stream_id = frame.last_stream_id
        event.additional_data = frame.additional_data or None
        return [], [event]


class End:
    """The far end of a channel: what the filter sends goes to an h2 connection of the test's."""

    def __init__(self, *, client: bool) -> None:
        self.peer: Channel = self
        config = h2.config.H2Configuration(
            client_side=client, header_encoding="utf-8", validate_outbound_headers=False
        )
        self.conn = Connection(config)
        self.conn.initiate_connection()
        self.events: list[h2.events.Event] = []
        self.sent = 0
        self.ended = self.aborted = False

    def write(self, data: Data) -> None:
        assert not self.ended
        self.sent += len(data)
        self.events += self.conn.receive_data(bytes(data))

    def write_eof(self) -> None:
        self.ended = True

    def abort(self, error: Exception | None = None) -> None:
        self.aborted = True

    def pause_reading(self) -> None: ...
    def resume_reading(self) -> None: ...

    def push(self) -> None:
        """Send what the test's connection wants to send to the filter."""
        data = self.conn.data_to_send()
        if data:
            self.peer.write(data)

    def of(self, kind: type[Any]) -> list[Any]:
        return [event for event in self.events if isinstance(event, kind)]


class Setting:
    def __init__(
        self,
        decide: Callable[[Request], Decision],
        *,
        streams_max: int | None = None,
        connections_max: int = 1000,
        **options: Any,
    ) -> None:
        """``streams_max``: of each connection to the app, as its settings tell; it takes ``connections_max``."""
        self.side = InboundHttp2(HttpOptions(service="db", sweep_s=0.01, **options), identifies_caller=True)
        self.client = End(client=True)
        self.apps: list[End] = []
        self.counters = HttpCounters()
        self.done = False

        async def dial(peer: Channel) -> Channel:
            if len(self.apps) >= connections_max:
                raise ConnectionRefusedError
            app = End(client=False)
            if streams_max is not None:
                app.conn.update_settings({h2.settings.SettingCodes.MAX_CONCURRENT_STREAMS: streams_max})
            app.peer = peer
            self.apps.append(app)
            return app

        def on_done() -> None:
            self.done = True

        self.connection: AppHttp2Connection = self.side.serve(
            self.client, Caller(WEB, dial, decide, self.counters, on_done=on_done)
        )

    async def step(self) -> None:
        """Let all ends exchange what they have until nothing moves."""
        for _ in range(20):
            self.client.push()
            for app in self.apps:
                app.push()
            await asyncio.sleep(0)

    async def stopped(self) -> list[h2.events.StreamReset]:
        """Return the resets that the client got, the first of which comes a while after the response."""
        async with asyncio.timeout(PATIENCE_S):
            while not self.client.of(h2.events.StreamReset):
                await asyncio.sleep(0.005)
                await self.step()
        return self.client.of(h2.events.StreamReset)

    def request(self, path: str = "/a", *extra: tuple[str, str], end: bool = True) -> int:
        stream_id: int = self.client.conn.get_next_available_stream_id()
        headers = [(":method", "POST"), (":scheme", "http"), (":authority", "db"), (":path", path), *extra]
        self.client.conn.send_headers(stream_id, headers, end_stream=end)
        return stream_id


@asynccontextmanager
async def setting(
    decide: Callable[[Request], Decision] = lambda _: ALLOWED, **options: Any
) -> AsyncIterator[Setting]:
    made = Setting(decide, **options)
    try:
        yield made
    finally:
        await made.side.close()


class Sink:
    ended = aborted = False

    def __init__(self) -> None:
        self.peer: Channel = self
        self.out = b""

    def write(self, data: Data) -> None:
        self.out += bytes(data)

    def write_eof(self) -> None:
        self.ended = True

    def abort(self, error: Exception | None = None) -> None:
        self.aborted = True

    def pause_reading(self) -> None: ...
    def resume_reading(self) -> None: ...


frames = st.builds(
    lambda kind, flags, stream, body: (
        len(body).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + body
    ),
    st.integers(0, 11),
    st.integers(0, 255),
    st.integers(0, 9),
    st.one_of(
        st.binary(max_size=40),
        st.just(bytes.fromhex("838684410264628704")),
        st.just(bytes.fromhex("8386844102646240047465737403616263")),
    ),
)
