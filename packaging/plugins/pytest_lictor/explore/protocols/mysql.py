"""MySQL and MariaDB. A call is a step of the login, or a command. A statement is named by its text.

The first packet of a reply answers its call. An error can still follow, because no row starts with its marker.
A connection with compression is explored like one in an unknown protocol.
"""

import re
from collections import deque
from typing import override

from pytest_lictor.explore.calls import CONNECT, Operation, RecordedCall, Status
from pytest_lictor.explore.effects import Kind
from pytest_lictor.explore.protocols import names
from pytest_lictor.explore.protocols.base import WITHOUT_ERROR, Begin
from pytest_lictor.explore.protocols.pipe import Opaque, Pipe
from pytest_lictor.explore.protocols.tcp import Tcp

GREETING = re.compile(rb"..\x00\x00(\x0a[0-9]+\.|\xff..[ -~]{8})", re.DOTALL)
"""A server's version, or the error with which it refuses a connection."""
_TLS_FLAG = 1 << 11
_COMPRESSION_FLAGS = 1 << 5 | 1 << 26
_PACKET_BYTES_MAX = 0xFFFFFF
"""A packet of this size continues in the next one."""
_QUIT = b"\x01"
_QUERY = b"\x03"
_PREPARE = b"\x16"
_EXECUTIONS = (b"\x17", b"\xfa")  # the second is MariaDB's, for many rows
_CLOSE = b"\x19"
_WITHOUT_REPLY = (b"\x18", _CLOSE)  # the first is COM_STMT_SEND_LONG_DATA
_NO_ATTRIBUTES = b"\x00\x01"
_LAST_STATEMENT = b"\xff" * 4
_ERROR = b"\xff"
_PROGRESS = b"\xff" * 3
_REJECTED_STATES = (b"#22", b"#23", b"#40", b"#45")
_REJECTED_CODES = (1205, 3572, 3819)
"""The errors that working apps cause: bad data, constraints, conflicts, locks, and their own."""
_REQUEST = Operation("request", kinds=WITHOUT_ERROR - {Kind.CUT_REPLY})


async def _read_packet(pipe: Pipe) -> tuple[int, bytes]:
    """Return a packet's sequence number, and its content up to 16 MiB."""
    header = await pipe.read(4)
    part = await pipe.read(int.from_bytes(header[:3], "little"))
    body = part
    while len(part) == _PACKET_BYTES_MAX:
        part = await pipe.read(int.from_bytes((await pipe.read(4))[:3], "little"))
    return header[3], body


def _statement(sql: bytes) -> Operation:
    if not names.first_word(sql):
        return _REQUEST
    return names.statement(sql)._replace(coarser=(_REQUEST.name,), kinds=_REQUEST.kinds)


class Mysql(Tcp):
    ALWAYS_REPLIES = True

    def __init__(self, requests: Pipe, replies: Pipe, begin: Begin) -> None:
        super().__init__(requests, replies, begin)
        self._statements: dict[bytes, bytes] = {}
        self._commands: deque[bytes] = deque()
        """Those that await their replies."""
        self._answered: RecordedCall | None = None
        self._next_number: int | None = None
        """The sequence number with which the current reply would continue."""
        self._is_compressed = False
        self._is_uploading = False
        """Whether the app sends a file for LOAD DATA, in whose packets the numbers can return to 0."""

    @override
    async def relay_requests(self) -> None:
        _, login = await _read_packet(self.requests)
        flags = int.from_bytes(login[:4], "little")
        if flags & _TLS_FLAG:
            raise Opaque(
                "TLS. To explore it, turn TLS off in the client, as with ssl_disabled=True or --ssl-mode=DISABLED"
            )
        self._is_compressed = bool(flags & _COMPRESSION_FLAGS)
        await self._call(_REQUEST, b"")
        await self.requests.forward()
        if self._is_compressed:
            self.ALWAYS_REPLIES = False
            await super().relay_requests()
        else:
            await self._relay_commands()

    async def _relay_commands(self) -> None:
        while True:
            number, body = await _read_packet(self.requests)
            if self._is_uploading:
                self._is_uploading = bool(body)
            elif number:  # a further step of the login
                await self._call(_REQUEST, b"")
            elif body == _QUIT:
                (await self.start_call(_REQUEST)).end(Status.SUCCEEDED, "sent")
            elif operation := self._operation_of(body):
                await self._call(operation, body)
            await self.requests.forward()

    async def _call(self, operation: Operation, command: bytes) -> None:
        self.expect_reply(await self.start_call(operation))
        self._commands.append(command)
        if self._next_number == 1 or len(command) == _PACKET_BYTES_MAX:  # its reply may start with that number
            self._next_number = None

    def _operation_of(self, command: bytes) -> Operation | None:
        tag = command[:1]
        if tag == _QUERY:
            return _statement(command[1:].removeprefix(_NO_ATTRIBUTES))
        if tag == _PREPARE:
            self._statements[_LAST_STATEMENT] = command[1:]
            return _statement(b"PREPARE " + command[1:])
        if tag in _EXECUTIONS:
            return _statement(self._statements.get(command[1:5], b""))
        if tag == _CLOSE:
            self._statements.pop(command[1:5], None)
        return None if tag in _WITHOUT_REPLY else _REQUEST

    @override
    async def read_reply(self) -> bool:
        if self._is_compressed:
            return await super().read_reply()
        number, body = await _read_packet(self.replies)
        is_first = bool(self._commands) and number != self._next_number
        self._next_number = (number + 1) % 256
        if is_first:
            self._begin_reply(self._commands.popleft(), body)
        if body.startswith(_ERROR) and not body.startswith(_PROGRESS):
            code = int.from_bytes(body[1:3], "little")
            is_rejection = body[3:6] in _REJECTED_STATES or code in _REJECTED_CODES
            call = self._answered or self.begin(CONNECT)
            call.reply(Status.REJECTED if is_rejection else Status.FAILED, f"error {code}")
        return is_first

    def _begin_reply(self, command: bytes, body: bytes) -> None:
        self._answered = self.oldest_calls[0]
        self._is_uploading = command.startswith(_QUERY) and body.startswith(b"\xfb")
        self.record_reply(Status.SUCCEEDED, "ok")
        if command.startswith(_PREPARE) and body.startswith(b"\0"):
            self._statements[body[1:5]] = command[1:]
