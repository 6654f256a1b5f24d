"""PostgreSQL. A call is a query or the execution of a prepared statement, named by its text.

The app and the server must agree on the state of the transaction. So the default error is a fatal one, which ends the
connection. For a chosen error, the server gets a request that it must reject, and its error is replaced.
"""

import re
from collections import deque
from collections.abc import Iterable, Iterator
from typing import override

from pytest_lictor.explore.calls import Operation, RecordedCall, Status
from pytest_lictor.explore.effects import Codes, Kind
from pytest_lictor.explore.protocols import names
from pytest_lictor.explore.protocols.base import Begin, Close, Sequential
from pytest_lictor.explore.protocols.pipe import Opaque, Pipe

START = re.compile(rb"\x00\x00..(\x00\x03\x00.|\x04\xd2\x16[\x2e-\x30])", re.DOTALL)
_ENCRYPTION_REQUESTS = (b"\x04\xd2\x16\x2f", b"\x04\xd2\x16\x30")
_NOT_CALLS = ("", "DEALLOCATE")
"""Drivers send them in some runs, to test a connection or to manage their prepared statements."""
_ENDS_OF_EXECUTE = (b"C", b"I", b"s")  # CommandComplete, EmptyQueryResponse and PortalSuspended
_NEVER_REJECTED = ("ABORT", "BEGIN", "ROLLBACK", "START")
_COMMITS = ("COMMIT", "END")
_REJECTIONS = ("22", "23", "40", "55", "P0")
"""The classes of errors that working apps cause: bad data, constraints, conflicts, locks, and their own."""
_MARKER = b"lictor_injected_error_"
"""With a code, it is neither a statement nor a portal. The server's error quotes it."""
_MARKED_CODE = re.compile(_MARKER + rb"([0-9A-Z]{5})")


def _message(tag: bytes, body: bytes) -> bytes:
    return tag + (4 + len(body)).to_bytes(4) + body


def _error(severity: bytes, code: bytes, text: bytes) -> bytes:
    return _message(b"E", b"S%b\0V%b\0C%b\0M%b\0\0" % (severity, severity, code, text))


async def _read_body(pipe: Pipe) -> bytes:
    return await pipe.read(int.from_bytes(await pipe.read(4)) - 4)


def _parameters(bind: bytes) -> Iterator[bytes]:
    """Yield the values of a Bind message, which is given from after its two names."""
    position = 2 + 2 * int.from_bytes(bind[:2])
    count = int.from_bytes(bind[position : position + 2])
    position += 2
    for _ in range(count):
        length = max(int.from_bytes(bind[position : position + 4], signed=True), 0)  # NULL has -1
        position += 4 + length
        yield bind[position - length : position]


def _operation_of(sql: bytes, bind: bytes = b"") -> Operation | None:
    word = names.first_word(sql)
    if word in _NOT_CALLS:
        return None
    codes = None if word in _NEVER_REJECTED else Codes.POSTGRES
    return names.statement(sql, _parameters(bind))._replace(codes=codes)


def _has_rejected_commit(calls: list[RecordedCall]) -> bool:
    """A real failure of COMMIT ends the transaction. After an injected one, the relay has to roll it back."""
    return any(call.kind is Kind.ERROR and call.operation.coarser[-1] in _COMMITS for call in calls)


class Postgres(Sequential):
    PROMPTS = (b"G",)  # CopyInResponse

    def __init__(self, requests: Pipe, replies: Pipe, begin: Begin) -> None:
        super().__init__(requests, replies, begin)
        self._has_asked_for_encryption = False
        self._statements: dict[bytes, bytes] = {}
        self._portals: dict[bytes, Operation | None] = {}
        self._has_error = False
        """Whether the current reply has one."""
        self._steps: deque[tuple[bytes, list[RecordedCall]]] = deque([(b"S", [])])
        """The tag and the call of each unanswered Execute, Query, Sync and FunctionCall. The login is like a Sync.

        In a pipeline, an Execute gets its reply before the app sends the Sync.
        """

    @property
    @override
    def answered_calls(self) -> list[RecordedCall]:
        return self._steps[0][1] if self._steps else []

    @property
    @override
    def open_calls(self) -> Iterable[RecordedCall]:
        return [call for _, calls in self._steps for call in calls]

    @override
    async def read_held_reply(self) -> bool:
        """If a Sync follows the call, wait for that too, because it commits."""
        step = self._steps[0]
        if await self.read_reply():
            return True
        has_ended = self._has_error or not self._steps or self._steps[0] is not step
        return has_ended and all(tag == b"E" for tag, _ in self._steps)

    @override
    async def relay_requests(self) -> None:
        while await _read_body(self.requests) in _ENCRYPTION_REQUESTS:
            self._has_asked_for_encryption = True
            await self.requests.forward()
        self.expect_reply()
        await self.requests.forward()
        calls: list[RecordedCall] = []
        while True:
            tag = await self.requests.read(1)
            replacement = b""
            if operation := self._executed(tag, await _read_body(self.requests)):
                calls.append(await self.start_call(operation))
                replacement = await self._inject_error(tag, calls[-1])
            if tag in (b"E", b"Q", b"S", b"F"):
                self._steps.append((tag, calls[-1:] if operation else []))
            if tag in (b"Q", b"S", b"F"):  # Query, Sync and FunctionCall each lead to one ReadyForQuery
                self.expect_reply(*calls)
                rollback = _message(b"Q", b"ROLLBACK\0") if _has_rejected_commit(calls) else b""
                calls = []
            else:
                rollback = b""
            if replacement:
                self.requests.discard()
            await self.requests.forward()
            if replacement or rollback:
                await self.requests.send(replacement + rollback)

    async def _inject_error(self, tag: bytes, call: RecordedCall) -> bytes:
        """Return the message to send instead of a Query or an Execute; empty to send that itself."""
        if call.effect is None or call.kind is not Kind.ERROR:
            return b""
        if not call.effect.code:
            await self.replies.send(
                _error(b"FATAL", b"57P01", b"terminating connection due to administrator command")
            )
            raise Close
        row_limit = bytes(4) if tag == b"E" else b""
        return _message(tag, _MARKER + call.effect.code.encode() + b"\0" + row_limit)

    def _executed(self, tag: bytes, body: bytes) -> Operation | None:
        """Follow Parse and Bind, and return what a Query or an Execute runs."""
        first, _, rest = body.partition(b"\0")
        second, _, after_names = rest.partition(b"\0")
        if tag == b"P":
            self._statements[first] = second
        elif tag == b"B":
            self._portals[first] = _operation_of(self._statements.get(second, b"EXECUTE"), after_names)
        elif tag == b"Q":
            return _operation_of(first)
        elif tag == b"E":
            operation = self._portals[first] if first in self._portals else _operation_of(b"EXECUTE")
            if operation and "COPY" in operation.coarser:  # the server may ignore the next Sync
                raise Opaque("COPY as a prepared statement")
            return operation
        return None

    @override
    async def read_reply(self) -> bool:
        tag = await self.replies.read(1)
        if self._has_asked_for_encryption:
            self._has_asked_for_encryption = False
            if tag != b"N":
                raise Opaque(
                    "TLS. Set sslmode=disable, or PGSSLMODE=disable in env. The sidecars encrypt the connection"
                )
            return False
        body = await _read_body(self.replies)
        if tag == b"E":
            await self._relay_error(body)
        elif tag in (b"D", b"d") and not self._has_error:  # a row, of a query or of COPY
            for call in self.answered_calls:
                call.reply(Status.SUCCEEDED, "ok")
                call.has_body = True
        elif tag in _ENDS_OF_EXECUTE and self._steps and self._steps[0][0] == b"E":
            for call in self._steps.popleft()[1]:
                call.reply(Status.SUCCEEDED, "ok")
        elif tag == b"Z":
            self._end_steps()
            if _has_rejected_commit(self.oldest_calls):
                await self._skip_to_end_of_rollback()
            if not self._has_error:
                self.record_reply(Status.SUCCEEDED, "ok")
            self._has_error = False
        return tag == b"Z"

    def _end_steps(self) -> None:
        """Handle ReadyForQuery. After an error, the server has skipped the rest of the pipeline."""
        while self._steps and self._steps[0][0] == b"E":
            for call in self._steps.popleft()[1]:
                if call.status is Status.PENDING:
                    call.reply(Status.REJECTED, "skipped after an error")
        if self._steps:
            self._steps.popleft()

    async def _relay_error(self, body: bytes) -> None:
        self._has_error = True
        fields = {field[:1]: field[1:] for field in body.split(b"\0")}
        code = fields.get(b"C", b"").decode(errors="replace")
        status = Status.REJECTED if code.startswith(_REJECTIONS) else Status.FAILED
        self.record_reply(status, f"error {code}")
        for call in self.answered_calls:
            call.reply(status, f"error {code}")
        marked = _MARKED_CODE.search(fields.get(b"M", b""))
        if marked and not self.replies.is_dropping:
            self.replies.discard()
            await self.replies.send(_error(b"ERROR", marked[1], b"injected fault"))

    async def _skip_to_end_of_rollback(self) -> None:
        tag = b""
        while tag != b"Z":
            self.replies.discard()
            tag = await self.replies.read(1)
            await _read_body(self.replies)

    @override
    def first_half(self, reply: bytes) -> bytes:
        """Keep half of the rows of the first statement that has any."""
        row_starts = []
        position = 0
        while position < len(reply):
            if reply[position] in b"Dd":
                row_starts.append(position)
            elif row_starts and reply[position : position + 1] in _ENDS_OF_EXECUTE:
                break
            position += 1 + int.from_bytes(reply[position + 1 : position + 5])
        return reply[: row_starts[len(row_starts) // 2]] if row_starts else b""
