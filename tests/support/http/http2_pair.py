"""Our HTTP/2 core and the h2 package's, fed the same frames."""

import struct
from dataclasses import dataclass, field
from typing import Any

import h2.config
import h2.connection
import h2.events
from h2.errors import ErrorCodes
from h2.exceptions import H2Error, TooManyStreamsError
from h2.settings import SettingCodes
from hpack import Encoder
from hyperframe.frame import Frame, GoAwayFrame

from proxy.http.h2.core import Http2Core
from proxy.http.h2.errors import Http2Error
from proxy.http.h2.events import (
    DataReceived,
    Event,
    GoAwayReceived,
    PingReceived,
    RequestReceived,
    ResponseReceived,
    SettingsReceived,
    StreamReset,
    TrailersReceived,
    WindowUpdated,
)
from proxy.http.h2.fields import FieldList
from proxy.http.h2.frames import PREFACE, frame

STREAMS_MAX = 3


WINDOW = 128 * 1024


SETTINGS = frame(4, 0, 0, b"")


ACK = frame(4, 1, 0, b"")


class Theirs(h2.connection.H2Connection):
    """The h2 package's connection, configured like ours. A GOAWAY leaves its streams open (RFC 9113, section 6.8)."""

    def __init__(self, *, client: bool) -> None:
        super().__init__(
            h2.config.H2Configuration(
                client_side=client,
                header_encoding=None,
                validate_outbound_headers=False,
                normalize_outbound_headers=False,
            )
        )
        self.initiate_connection()
        said: dict[SettingCodes | int, int] = {
            SettingCodes.INITIAL_WINDOW_SIZE: WINDOW,
            SettingCodes.MAX_CONCURRENT_STREAMS: STREAMS_MAX,
            SettingCodes.MAX_HEADER_LIST_SIZE: 64 * 1024,
        }
        if client:
            said[SettingCodes.ENABLE_PUSH] = 0
        self.update_settings(said)
        self.increment_flow_control_window(STREAMS_MAX * WINDOW - self.inbound_flow_control_window)

    def _receive_goaway_frame(self, frame: GoAwayFrame) -> tuple[list[Frame], list[h2.events.Event]]:
        event = h2.events.ConnectionTerminated()
        event.last_stream_id = frame.last_stream_id
        return [], [event]


def as_h2_reports(fields: list[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Return the fields sorted, with their cookies joined."""
    cookies = [value for name, value in fields if name == b"cookie"]
    joined = [(b"cookie", b"; ".join(cookies))] if cookies else []
    return sorted([field for field in fields if field[0] != b"cookie"] + joined)


def told_by_us(event: Event) -> tuple[Any, ...]:
    at = event.stream_id
    if isinstance(event, RequestReceived):
        return "request", at, as_h2_reports(event.fields), event.end
    if isinstance(event, ResponseReceived):
        return "response", at, as_h2_reports(event.fields), event.end
    if isinstance(event, DataReceived):
        return "data", at, event.data, event.flow_bytes, event.end
    if isinstance(event, TrailersReceived):
        return "trailers", at, as_h2_reports(event.fields)
    if isinstance(event, StreamReset):
        return "reset", at, int(event.code)
    if isinstance(event, WindowUpdated):
        return "window", at
    if isinstance(event, GoAwayReceived):
        return "goaway", event.last_stream_id
    assert isinstance(event, SettingsReceived | PingReceived)
    return ("settings" if isinstance(event, SettingsReceived) else "ping",)


def told_by_them(event: h2.events.Event) -> tuple[Any, ...] | None:
    e = h2.events
    at: int = getattr(event, "stream_id", 0) or 0
    fields = sorted(tuple(each) for each in getattr(event, "headers", None) or ())
    if isinstance(event, e.RequestReceived):
        return "request", at, fields, event.stream_ended is not None
    if isinstance(event, e.ResponseReceived | e.InformationalResponseReceived):
        return "response", at, fields, getattr(event, "stream_ended", None) is not None
    if isinstance(event, e.DataReceived):
        return "data", at, event.data, event.flow_controlled_length, event.stream_ended is not None
    if isinstance(event, e.TrailersReceived):
        return "trailers", at, fields
    if isinstance(event, e.StreamReset):
        return "reset", at, int(event.error_code)
    if isinstance(event, e.WindowUpdated):
        return "window", at
    if isinstance(event, e.ConnectionTerminated):
        return "goaway", event.last_stream_id
    if isinstance(event, e.RemoteSettingsChanged):
        return ("settings",)
    return ("ping",) if isinstance(event, e.PingReceived) else None


def frames_of(data: bytes) -> list[tuple[int, int, int, bytes]]:
    """Return kind, flags, stream and payload of each frame."""
    found = []
    while data:
        high, low, kind, flags, stream_id = struct.unpack(">HBBBL", data[:9])
        size = (high << 8) + low
        found.append((kind, flags, stream_id, data[9 : 9 + size]))
        data = data[9 + size :]
    return found


ANSWERS = {3: "RST_STREAM", 6: "PING", 8: "WINDOW_UPDATE", 4: "SETTINGS"}


@dataclass
class Pair:
    client: bool
    ours: Http2Core = field(init=False)
    theirs: Theirs = field(init=False)
    encoder: Encoder = field(default_factory=Encoder)
    ended: bool = False
    cancelled: set[int] = field(default_factory=set)
    """Streams that we have reset. The package does it again whenever something comes on them; ours says nothing more
    (section 5.1)."""

    def __post_init__(self) -> None:
        self.ours = Http2Core(
            client=self.client, streams_max=STREAMS_MAX, stream_window=WINDOW, list_bytes_max=64 * 1024
        )
        self.theirs = Theirs(client=self.client)
        self.ours.take_output()
        self.theirs.data_to_send()
        begin = b"" if self.client else PREFACE
        self.ours.receive(begin + SETTINGS + ACK)
        self.theirs.receive_data(begin + SETTINGS + ACK + ACK)  # it has sent its settings in two frames
        self.ours.take_output()
        self.theirs.data_to_send()

    def come(self, data: bytes, *, strict: str = "", lenient: bool = False) -> None:
        """Feed these bytes to both. ``strict`` gives the reason why ours may close the connection or stream when h2
        does not. ``lenient`` allows the reverse.
        """
        wrong: Http2Error | None = None
        refused: H2Error | None = None
        ours: list[Event] = []
        theirs: list[h2.events.Event] = []
        try:
            ours = self.ours.receive(data)
        except Http2Error as error:
            wrong = error
        try:
            theirs = self.theirs.receive_data(data)
        except H2Error as error:
            refused = error
        told = [each for event in theirs if (each := told_by_them(event)) is not None]
        last = ours[-1] if ours else None
        ours_alone = isinstance(last, StreamReset) and last.text and told_by_us(last) not in told
        if refused is None and (wrong is not None or ours_alone):
            assert strict, (wrong, ours, theirs)
            self.ended = True
            return
        if refused is not None and wrong is None:
            sent = frames_of(self.ours.take_output())
            if lenient:
                assert [each[:3] for each in sent] in ([], [(3, 0, frames_of(data)[0][2])]), "a reset, at most"
            elif isinstance(last, StreamReset) and last.text:
                assert last.code == refused.error_code  # type: ignore[attr-defined]
                assert sent == [(3, 0, last.stream_id, struct.pack(">L", last.code))], "a reset, and nothing else"
            elif isinstance(refused, TooManyStreamsError):
                assert sent == [(3, 0, self.ours.last_stream_id, struct.pack(">L", ErrorCodes.REFUSED_STREAM))]
            else:
                raise AssertionError((refused, ours))
            self.ended = True
            return
        assert (wrong is None) == (refused is None), (wrong, refused, data)
        if wrong is not None:
            self.ended = True
            assert [each[0] for each in frames_of(self.ours.take_output())][-1:] == [7], "and says so"
            return
        assert [told_by_us(event) for event in ours] == told
        self.compare()

    def compare(self) -> None:
        """Compare the frames sent in response, and the windows."""
        sent, wanted = frames_of(self.ours.take_output()), frames_of(self.theirs.data_to_send())
        half_closed = {
            at
            for at, stream in self.theirs.streams.items()
            if stream.state_machine.state.name == "HALF_CLOSED_REMOTE"
        }

        def relevant(frames: list[tuple[int, int, int, bytes]]) -> list[tuple[int, int, int, bytes]]:
            # A window for a stream on which nothing more can come is of no use: ours does not open it.
            return [f for f in frames if f[0] in ANSWERS and not (f[0] == 8 and f[2] in half_closed)]

        wanted = [f for f in wanted if not (f[0] == 3 and f[2] in self.cancelled)]
        assert relevant(sent) == relevant(wanted)
        self.cancelled.update(f[2] for f in sent if f[0] == 3)
        for at in range(1, 12):
            try:
                room = self.theirs.local_flow_control_window(at)
                state = self.theirs.streams[at].state_machine.state.name
            except H2Error:
                room, state = -1, "CLOSED"
            if state in ("CLOSED", "HALF_CLOSED_LOCAL"):
                assert self.ours.sendable_bytes(at) == -1
            else:
                assert self.ours.sendable_bytes(at) == max(0, min(room, self.theirs.max_outbound_frame_size))

    def block(self, fields: list[tuple[bytes, bytes]]) -> bytes:
        return self.encoder.encode(fields, huffman=len(fields) % 2 == 0)

    # Things that we do

    def open(self, method: bytes, *, end: bool) -> None:
        if not self.client or self.theirs.open_outbound_streams >= min(
            8, self.theirs.remote_settings.max_concurrent_streams
        ):
            return
        at = self.theirs.get_next_available_stream_id()
        assert self.ours.open() == at
        fields = [(b":method", method), (b":scheme", b"http"), (b":authority", b"a"), (b":path", b"/")]
        assert self.ours.send_fields(at, FieldList(fields), end=end)
        self.theirs.send_headers(at, fields, end_stream=end)
        self.compare()

    def answer(self, at: int, *, end: bool) -> None:
        stream = self.theirs.streams.get(at)
        if self.client or stream is None or (stream.state_machine.headers_sent and not end):
            return
        fields = [(b"x-end", b"1")] if stream.state_machine.headers_sent else [(b":status", b"200")]
        if stream.state_machine.state.name in ("CLOSED", "HALF_CLOSED_LOCAL"):
            assert not self.ours.send_fields(at, FieldList(fields), end=end)
            return
        assert self.ours.send_fields(at, FieldList(fields), end=end)
        self.theirs.send_headers(at, fields, end_stream=end)
        self.compare()

    def send(self, at: int, size: int, *, end: bool) -> None:
        room = self.ours.sendable_bytes(at)
        if room < 0:
            assert not self.ours.send_data(at, b"", end=end)
            return
        stream = self.theirs.streams[at]
        if not stream.state_machine.headers_sent:
            return
        data = b"s" * min(size, room)
        assert self.ours.send_data(at, data, end=end)
        self.theirs.send_data(at, data, end_stream=end)
        self.compare()

    def reset(self, at: int) -> None:
        self.ours.reset(at, ErrorCodes.CANCEL)
        stream = self.theirs.streams.get(at)
        if stream is not None and not stream.closed:
            self.theirs.reset_stream(at, ErrorCodes.CANCEL)
        self.compare()

    def give_back(self, at: int, size: int) -> None:
        if at % 2 == 0 or at > max(self.theirs.highest_inbound_stream_id, self.theirs.highest_outbound_stream_id):
            return
        self.ours.acknowledge_data(at, size)
        self.theirs.acknowledge_received_data(size, at)
        self.compare()
