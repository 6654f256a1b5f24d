"""A client and a server for each HTTP version that report messages exactly, and share no code with the proxy."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

import h2.config
import h2.connection
import h2.events

from tests.support.sidecars.agentless import hang_up

Fields = list[tuple[bytes, bytes]]


@dataclass
class Message:
    """A request or a response, in the terms that both versions share. Header names are in lower case."""

    start: tuple[bytes, ...] = ()
    """The method and the target, or the status."""
    headers: Fields = field(default_factory=list)
    body: bytes = b""
    trailers: Fields = field(default_factory=list)
    informational: list[Message] = field(default_factory=list)
    """The 1xx responses that precede a final one."""
    early: bool = False
    """For a response: it is sent instead of a 100, and the request's body is not read."""

    def value(self, name: bytes) -> bytes | None:
        return next((value for key, value in self.headers if key == name), None)


Respond = Callable[[Message], Message]
"""Called with a request's head. The server adds the body and the trailers to that object as they arrive."""
CONTINUE = Message((b"100",))


def _has_body(request: Message, response: Message) -> bool:
    return request.start[0] != b"HEAD" and response.start[0] not in (b"204", b"304")


# HTTP/1.1


def _lines(fields: Fields) -> bytes:
    return b"".join(b"%b: %b\r\n" % one for one in fields) + b"\r\n"


def _is_chunked(message: Message) -> bool:
    return message.value(b"content-length") is None and bool(message.body or message.trailers)


def _head(line: bytes, message: Message, *, chunked: bool) -> bytes:
    return line + b"\r\n" + _lines(message.headers + [(b"transfer-encoding", b"chunked")] * chunked)


def _body(message: Message, *, chunked: bool) -> bytes:
    if not chunked:
        return message.body
    pieces = [message.body[at : at + 5000] for at in range(0, len(message.body), 5000)]
    return b"".join(b"%x\r\n%b\r\n" % (len(one), one) for one in pieces) + b"0\r\n" + _lines(message.trailers)


async def _read_fields(reader: asyncio.StreamReader) -> Fields:
    fields = []
    while line := (await reader.readuntil(b"\r\n"))[:-2]:
        name, _, value = line.partition(b":")
        fields.append((name.lower(), value.strip(b" \t")))
    return fields


async def _read_body(reader: asyncio.StreamReader, message: Message) -> None:
    if message.value(b"transfer-encoding") is None:
        message.body = await reader.readexactly(int(message.value(b"content-length") or 0))
        return
    while size := int(await reader.readline(), 16):
        message.body += (await reader.readexactly(size + 2))[:-2]
    message.trailers = await _read_fields(reader)


async def call_http1(port: int, request: Message) -> Message:
    """Send a request on a new connection. With ``Expect``, its body waits for a 100."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    chunked, informational = _is_chunked(request), []
    writer.write(_head(b"%b %b HTTP/1.1" % request.start, request, chunked=chunked))
    if request.value(b"expect") is None:
        writer.write(_body(request, chunked=chunked))
    while True:
        status = (await reader.readuntil(b"\r\n")).split()[1]
        response = Message((status,), await _read_fields(reader))
        if status >= b"200":
            break
        informational.append(response)
        if status == b"100":
            writer.write(_body(request, chunked=chunked))
    response.informational = informational
    if _has_body(request, response):
        await _read_body(reader, response)
    await hang_up(writer)
    return response


async def serve_http1(respond: Respond, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Serve the requests of one connection."""
    while line := await reader.readline():
        request = Message(tuple(line.split(b" ")[:2]), await _read_fields(reader))
        response = respond(request)
        continues = request.value(b"expect") is not None and not response.early
        for one in response.informational + [CONTINUE] * continues:
            writer.write(_head(b"HTTP/1.1 %b Info" % one.start, one, chunked=False))
        if not response.early:
            await _read_body(reader, request)
        has_body = _has_body(request, response)
        chunked = has_body and response.value(b"content-length") is None
        closing = Message(headers=response.headers + [(b"connection", b"close")] * response.early)
        writer.write(_head(b"HTTP/1.1 %b Done" % response.start, closing, chunked=chunked))
        writer.write(_body(response, chunked=chunked) if has_body else b"")
        if response.early:
            return


# HTTP/2


class _Http2:
    """One side of a connection. Bodies must fit into the initial flow-control window of a stream."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, client: bool) -> None:
        lenient = dict.fromkeys(("validate_outbound_headers", "normalize_outbound_headers"), False)
        config = h2.config.H2Configuration(client, normalize_inbound_headers=False, **lenient)
        self.connection = h2.connection.H2Connection(config)
        self.connection.initiate_connection()
        self._reader, self._writer = reader, writer

    async def events(self) -> list[h2.events.Event] | None:
        """Send what is pending, and return the next events; None at the end of the connection."""
        self._writer.write(self.connection.data_to_send())
        data = await self._reader.read(65536)
        events = self.connection.receive_data(data) if data else None
        for event in events or ():
            if isinstance(event, h2.events.DataReceived) and event.flow_controlled_length:
                self.connection.increment_flow_control_window(event.flow_controlled_length)
        return events

    def send_body(self, stream_id: int, message: Message) -> None:
        for at in range(0, len(message.body), 5000):
            self.connection.send_data(stream_id, message.body[at : at + 5000])
        if message.trailers:
            self.connection.send_headers(stream_id, message.trailers, end_stream=True)
        else:
            self.connection.end_stream(stream_id)


def _message(fields: Fields) -> Message:
    pseudo = {name: value for name, value in fields if name.startswith(b":")}
    host = [(b"host", pseudo[b":authority"])] if b":authority" in pseudo else []
    start = tuple(pseudo[name] for name in (b":status", b":method", b":path") if name in pseudo)
    return Message(start, host + [(name, value) for name, value in fields if name not in pseudo])


def _add(message: Message, event: h2.events.Event) -> None:
    if isinstance(event, h2.events.DataReceived):
        message.body += event.data
    elif isinstance(event, h2.events.TrailersReceived):
        message.trailers = [(name, value) for name, value in event.headers]


async def call_http2(port: int, request: Message) -> Message:
    """Send a request on a new connection, with prior knowledge. With ``Expect``, its body waits for a 100."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    side, response, informational = _Http2(reader, writer, client=True), Message(), []
    start = [(b":method", request.start[0]), (b":scheme", b"http"), (b":path", request.start[1])]
    fields = [(b":authority" if name == b"host" else name, value) for name, value in request.headers]
    has_body = bool(request.body or request.trailers)
    side.connection.send_headers(1, start + fields, end_stream=not has_body)
    if has_body and request.value(b"expect") is None:
        side.send_body(1, request)
    while (events := await side.events()) is not None:
        for event in events:
            _add(response, event)
            if isinstance(event, h2.events.InformationalResponseReceived):
                informational.append(_message(event.headers))
                if informational[-1].start == CONTINUE.start:
                    side.send_body(1, request)
            elif isinstance(event, h2.events.ResponseReceived):
                response = _message(event.headers)
            elif isinstance(event, h2.events.StreamEnded | h2.events.StreamReset):
                response.informational = informational
                await hang_up(writer)
                return response
    raise ConnectionError("the connection ended before the response")


async def serve_http2(respond: Respond, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Serve the requests of one connection."""
    side = _Http2(reader, writer, client=False)
    open_streams: dict[int, tuple[Message, Message]] = {}

    def finish(stream_id: int) -> None:
        request, response = open_streams.pop(stream_id)
        has_body = _has_body(request, response)
        side.connection.send_headers(stream_id, [(b":status", *response.start), *response.headers], not has_body)
        if has_body:
            side.send_body(stream_id, response)

    while (events := await side.events()) is not None:
        for event in events:
            stream_id = getattr(event, "stream_id", 0)
            if isinstance(event, h2.events.RequestReceived):
                request = _message(event.headers)
                open_streams[stream_id] = request, (response := respond(request))
                continues = request.value(b"expect") is not None and not response.early
                for one in response.informational + [CONTINUE] * continues:
                    side.connection.send_headers(stream_id, [(b":status", *one.start), *one.headers])
                if response.early:
                    finish(stream_id)
            elif stream_id in open_streams:
                _add(open_streams[stream_id][0], event)
                if isinstance(event, h2.events.StreamEnded):
                    finish(stream_id)
