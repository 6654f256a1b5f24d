"""The client and the server for HTTP/1.x and for plain byte streams. They share no code with the proxy."""

import asyncio
from contextlib import suppress

from tests.property.transfers.cases import Body, Call, Case, Observations, Received
from tests.property.transfers.wire import Wire, meanwhile
from tests.support.http.peers import Fields
from tests.support.timing.socket_time import pause

UPGRADE = b"connection: upgrade\r\nupgrade: tcp\r\n"
CLOSE = b"connection: close\r\n"
INSTANT_S = 0.001


class _GaveUp(Exception):
    """The receiver of a body has stopped reading."""


def _framing_header(body: Body) -> bytes:
    if body.framing == "length":
        return b"content-length: %d\r\n" % body.size
    return b"" if body.framing == "eof" else b"transfer-encoding: chunked\r\n"


async def _write_body(
    wire: Wire, body: Body, until: Received | None = None, ends_after: asyncio.Task[None] | None = None
) -> None:
    """Write a body, but stop once ``until`` has a final status. Its last piece waits for ``ends_after``."""
    is_chunked = body.framing in ("chunks", "trailers")
    async for piece in wire.paced(body.sent, ends_after):
        if until is not None and until.statuses and until.statuses[-1] >= 200:
            return
        await wire.write(b"%x\r\n%b\r\n" % (len(piece), piece) if is_chunked else piece)
    if is_chunked and not body.cut:
        await wire.write(b"0\r\n" + b"".join(b"%b: %b\r\n" % one for one in body.trailers) + b"\r\n")


async def _read_fields(wire: Wire) -> Fields:
    fields = []
    while line := await wire.read_line():
        name, _, value = line.partition(b":")
        fields.append((name.lower(), value.strip()))
    return fields


async def _read_bytes(wire: Wire, message: Received, size: int | None, give_up_at: int) -> None:
    """Read ``size`` bytes of a body, or all up to a clean end."""
    while size != 0:
        data = await wire.read(size or 1 << 20)
        if not data and size is None:
            return
        if not data:
            raise ConnectionAbortedError("the body is incomplete")
        message.body += data
        size = size and size - len(data)
        if give_up_at and len(message.body) >= give_up_at:
            raise _GaveUp


async def _read_body(wire: Wire, message: Received, headers: dict[bytes, bytes], give_up_at: int = 0) -> None:
    if b"transfer-encoding" in headers:
        while size := int(await wire.read_line(), 16):
            await _read_bytes(wire, message, size, give_up_at)
            await wire.read_line()
        message.trailers = await _read_fields(wire)
    else:
        length = headers.get(b"content-length")
        await _read_bytes(wire, message, None if length is None else int(length), give_up_at)
    message.end = "complete"


class Client:
    """Makes the calls of a case on one connection, from the one numbered ``first``."""

    def __init__(self, case: Case, wire: Wire, seen: Observations, first: int = 0) -> None:
        self._case, self._wire, self._seen = case, wire, seen
        self._first = first
        self._calls = list(enumerate(case.calls))[first:]
        self._resume_at: int | None = None
        self._may_send_body = [asyncio.Event() for _ in case.calls]
        self._responded = [asyncio.Event() for _ in case.calls]

    async def run(self) -> int | None:
        """Return the number of the call that needs a new connection, if any does."""
        last, response = self._case.calls[-1], self._seen.responses[-1]
        async with meanwhile(self._send_all()) as sending, meanwhile(self._receive_all()) as receiving:
            await (sending if last.request.cut else receiving)
            if self._resume_at is not None:
                return self._resume_at
            if last.request.framing == "eof" and response.end == "complete":
                await sending
        if last.request.cut == "reset":
            self._wire.reset_on_close()
        elif not (last.request.cut or last.gives_up or last.responds == "instead"):
            await self._wire.write_eof()
        return None

    async def _send_all(self) -> None:
        for index, call in self._calls:
            if index > self._first and not self._case.pipelines:
                await self._responded[index - 1].wait()
                if self._resume_at is not None:
                    return
                await pause(call.idle_s)
            if self._case.client != "stream":
                await self._wire.write(self._head(index, call))
            if call.expects_continue or call.upgrades:
                await self._may_send_body[index].wait()
            stops_early = call.responds == "instead" and (call.half_closes or call.expects_continue)
            await _write_body(self._wire, call.request, self._seen.responses[index] if stops_early else None)
            if call.half_closes and not call.request.cut:
                await self._wire.write_eof()

    def _head(self, index: int, call: Call) -> bytes:
        lines = b"PUT /%d %b\r\nhost: shop.example\r\n" % (index, self._case.client.upper().encode())
        lines += UPGRADE if call.upgrades else _framing_header(call.request)
        return lines + b"expect: 100-continue\r\n" * call.expects_continue + CLOSE * call.client_closes + b"\r\n"

    async def _receive_all(self) -> None:
        try:
            for index, call in self._calls:
                response = self._seen.responses[index]
                if self._may_be_dropped(index) and not await self._wire.has_data():
                    self._resume_at = index
                    return
                headers = {} if self._case.client == "stream" else await self._read_heads(index, response)
                is_last = self._may_be_last(index) and headers.get(b"connection") == b"close"
                if is_last and self._case.pipelines:  # unread requests turn the close into a reset, which loses data
                    self._resume_at = index
                await _read_body(self._wire, response, headers, call.response.size // 2 * call.gives_up)
                self._responded[index].set()
                if is_last:
                    self._resume_at = index + 1
                    return
            if call.client_closes or self._case.client == "http/1.0":
                self._seen.closed_cleanly = False
                self._seen.closed_cleanly = not await self._wire.read()
        except _GaveUp:
            response.end = "abandoned"
        except ConnectionError:
            pass

    def _may_be_dropped(self, index: int) -> bool:
        """`Difference.PIPELINING`"""
        return self._case.calls_envoy and self._case.pipelines and index >= 2

    def _may_be_last(self, index: int) -> bool:
        """`Difference.EARLY_RESPONSE`: whether the proxy may end the connection here, although calls follow."""
        call = self._case.calls[index]
        is_early = call.responds == "during" and call.request.size > 0
        return self._case.calls_envoy and is_early and index + 1 < len(self._case.calls)

    async def _read_heads(self, index: int, response: Received) -> dict[bytes, bytes]:
        while True:
            response.statuses.append(int((await self._wire.read_line()).split()[1]))
            headers = dict(await _read_fields(self._wire))
            self._may_send_body[index].set()
            if response.statuses[-1] != 100:
                return headers


async def serve(case: Case, wire: Wire, seen: Observations) -> None:
    """Serve one connection."""
    with suppress(ConnectionError):
        if case.server == "stream":
            is_probe = case.route == "terminating-tls" and not await wire.has_data()  # the gateway checks the server
            if not is_probe:
                await _serve_stream(case.calls[0], wire, seen.request_began(0))
            return
        while await _serve_request(case, wire, seen):
            pass


async def _serve_request(case: Case, wire: Wire, seen: Observations) -> bool:
    """Return whether another request may follow."""
    _, target, version = (await wire.read_line()).split()
    headers = dict(await _read_fields(wire))
    call, request = case.calls[int(target[1:])], seen.request_began(int(target[1:]))
    if call.upgrades:
        await wire.write(b"HTTP/1.1 101 Switching Protocols\r\n" + UPGRADE + b"\r\n")
        await _serve_stream(call, wire, request)
        return False
    closes = call.server_closes or version == b"HTTP/1.0" or headers.get(b"connection") == b"close"
    status = b"413 Too Large" if call.responds == "instead" else b"200 OK"
    head = b"HTTP/1.1 %b\r\n%b%b\r\n" % (status, _framing_header(call.response), CLOSE * closes)
    if b"expect" in headers and call.responds != "instead":
        await wire.write(b"HTTP/1.1 100 Continue\r\n\r\n")
    is_early = call.responds == "instead"
    framing = {b"content-length": b"0", **headers}
    async with meanwhile(wire.discard() if is_early else _read_request(wire, request, framing)) as reading:
        if call.responds == "after":
            await reading
        if call.responds == "after" and request.end != "complete":
            return False
        if is_early and case.calls_envoy and case.client_reads.is_slow:
            # Envoy cuts this response if the upload is unfinished. The case's paces must decide that, and not the
            # scheduler, so whatever is due at this instant goes first.
            await pause(INSTANT_S)
        await wire.write(head)
        await _write_body(wire, call.response, ends_after=None if is_early else reading)
    if call.response.cut == "reset":
        wire.reset_on_close()
    elif closes or call.response.cut:
        await wire.end()
    return not (closes or call.response.cut)


async def _read_request(wire: Wire, request: Received, headers: dict[bytes, bytes]) -> None:
    with suppress(ConnectionError):
        await _read_body(wire, request, headers)


async def _serve_stream(call: Call, wire: Wire, request: Received) -> None:
    framing = {} if call.half_closes else {b"content-length": b"%d" % call.request.size}
    async with meanwhile(_read_request(wire, request, framing)) as reading:
        if call.responds == "after":
            await reading
        await _write_body(wire, call.response)
        if call.response.cut == "reset":
            wire.reset_on_close()
            return
        await wire.write_eof()
        await reading
    await wire.discard()
