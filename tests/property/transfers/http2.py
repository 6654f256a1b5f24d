"""The client and the server for HTTP/2. They share no code with the proxy."""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress

import h2.config
import h2.events
from h2.errors import ErrorCodes
from h2.settings import SettingCodes

from tests.property.transfers.cases import Body, Call, Case, Observations, Received
from tests.property.transfers.wire import Wire, meanwhile
from tests.support.http.peers import Fields
from tests.support.timing.socket_time import pause
from tests.unit.proxy.http.h2.support_inbound import Connection

INITIAL_WINDOW = 65_535


def _length_header(body: Body) -> Fields:
    return [(b"content-length", b"%d" % body.size)] if body.framing == "length" else []


class _Peer:
    """One side of a connection."""

    def __init__(self, case: Case, wire: Wire, seen: Observations, *, client: bool) -> None:
        self._case, self._wire, self._seen = case, wire, seen
        self._h2 = Connection(h2.config.H2Configuration(client))
        self._h2.initiate_connection()
        if case.window > INITIAL_WINDOW:
            self._h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: case.window})
            self._h2.increment_flow_control_window(case.window)
        self._messages: defaultdict[int, Received] = defaultdict(Received)
        self._reset: set[int] = set()
        self._is_lost = self._is_writing = False
        self._changed = asyncio.Event()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def _until(self, condition: Callable[[], object]) -> None:
        while not condition():
            await self._changed.wait()

    def _is_gone(self, stream_id: int) -> bool:
        return self._is_lost or stream_id in self._reset

    async def _until_received(self, stream_id: int) -> None:
        await self._until(lambda: self._is_gone(stream_id) or self._messages[stream_id].end != "error")

    async def _write_frames(self) -> None:
        while True:
            self._is_writing = True
            while data := self._h2.data_to_send():
                await self._wire.write(data)
            self._is_writing = False
            self._notify()
            await self._changed.wait()

    async def _flush(self) -> None:
        self._is_writing = True
        self._notify()
        await self._until(lambda: not self._is_writing)

    async def _read_frames(self) -> None:
        with suppress(ConnectionError):
            while data := await self._wire.read():
                for event in self._h2.receive_data(data):
                    self._handle(event)
                self._notify()
        self._is_lost = True
        self._notify()

    def _handle(self, event: h2.events.Event) -> None:
        if isinstance(event, h2.events.DataReceived):
            self._messages[event.stream_id].body += event.data
            self._h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        elif isinstance(event, h2.events.ResponseReceived | h2.events.InformationalResponseReceived):
            self._messages[event.stream_id].statuses.append(int(dict(event.headers)[b":status"]))
        elif isinstance(event, h2.events.TrailersReceived):
            self._messages[event.stream_id].trailers = [(name, value) for name, value in event.headers]
        elif isinstance(event, h2.events.StreamEnded):
            self._messages[event.stream_id].end = "complete"
        elif isinstance(event, h2.events.StreamReset):
            self._reset.add(event.stream_id)

    async def _send_body(self, stream_id: int, body: Body, ends_after: Awaitable[None] | None = None) -> None:
        def room() -> int:
            return min(self._h2.local_flow_control_window(stream_id), self._h2.max_outbound_frame_size)

        async for piece in self._wire.paced(body.sent, ends_after):
            at = 0
            while at < len(piece):
                await self._until(lambda: self._is_gone(stream_id) or room() > 0)
                if self._is_gone(stream_id):
                    return
                while at < len(piece) and (size := room()) > 0:
                    self._h2.send_data(stream_id, piece[at : at + size])
                    at += size
                await self._flush()
        if body.cut == "reset":
            self._cancel(stream_id, ErrorCodes.INTERNAL_ERROR)
        elif body.cut or self._is_gone(stream_id):
            return
        elif body.trailers:
            self._h2.send_headers(stream_id, body.trailers, end_stream=True)
        else:
            self._h2.end_stream(stream_id)
        await self._flush()

    def _cancel(self, stream_id: int, code: ErrorCodes) -> None:
        stream = self._h2.streams.get(stream_id)
        if stream is not None and not stream.closed:
            self._h2.reset_stream(stream_id, code)
        self._reset.add(stream_id)
        self._notify()


class Client(_Peer):
    """Makes the calls of a case on one connection."""

    def __init__(self, case: Case, wire: Wire, seen: Observations) -> None:
        super().__init__(case, wire, seen, client=True)

    async def run(self) -> None:
        calls = list(enumerate(self._case.calls))
        async with meanwhile(self._write_frames()), meanwhile(self._read_frames()):
            if self._case.pipelines:
                await asyncio.gather(*(self._call(index, call) for index, call in calls))
            else:
                for index, call in calls:
                    await pause(call.idle_s)
                    await self._call(index, call)

    async def _call(self, index: int, call: Call) -> None:
        stream_id = self._h2.get_next_available_stream_id()
        response = self._messages[stream_id] = self._seen.responses[index]
        head = [(b":method", b"PUT"), (b":scheme", b"http"), (b":authority", b"shop.example")]
        head += [(b":path", b"/%d" % index), *_length_header(call.request)]
        self._h2.send_headers(stream_id, head + [(b"expect", b"100-continue")] * call.expects_continue)
        self._notify()
        if call.expects_continue:
            await self._until(lambda: response.statuses or self._is_gone(stream_id))
        async with meanwhile(self._send_body(stream_id, call.request)) as sending:
            if call.request.cut:
                await sending
            elif call.gives_up:
                await self._until(lambda: len(response.body) >= call.response.size // 2 or self._is_gone(stream_id))
                self._cancel(stream_id, ErrorCodes.CANCEL)
                response.end = "abandoned"
                await self._flush()
            else:
                await self._until_received(stream_id)


class Server(_Peer):
    """Serves one connection."""

    def __init__(self, case: Case, wire: Wire, seen: Observations) -> None:
        super().__init__(case, wire, seen, client=False)
        self._handlers = asyncio.TaskGroup()

    async def run(self) -> None:
        async with meanwhile(self._write_frames()), self._handlers:
            await self._read_frames()

    def _handle(self, event: h2.events.Event) -> None:
        super()._handle(event)
        if isinstance(event, h2.events.RequestReceived):
            headers = dict(event.headers)
            index = int(headers[b":path"][1:])
            self._messages[event.stream_id] = self._seen.request_began(index)
            self._handlers.create_task(self._respond(event.stream_id, self._case.calls[index], b"expect" in headers))

    async def _respond(self, stream_id: int, call: Call, expects_continue: bool) -> None:
        is_early = call.responds == "instead"
        if expects_continue and not is_early and not self._is_gone(stream_id):
            self._h2.send_headers(stream_id, [(b":status", b"100")])
            self._notify()
        async with meanwhile(self._until_received(stream_id)) as reading:
            if call.responds == "after":
                await reading
            if self._is_gone(stream_id):
                return
            head = [(b":status", b"413" if is_early else b"200"), *_length_header(call.response)]
            self._h2.send_headers(stream_id, head)
            await self._flush()
            await self._send_body(stream_id, call.response, None if is_early else reading)
        if is_early:
            self._cancel(stream_id, ErrorCodes.NO_ERROR)
        elif call.response.cut == "close":
            await self._until(lambda: self._is_lost or self._h2.open_inbound_streams <= 1)
            await self._flush()
            await self._wire.write_eof()
