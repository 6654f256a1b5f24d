"""Redis (RESP2 and RESP3). A call is a command with its key, and a whole transaction is its ``EXEC``."""

import re
from typing import override

from pytest_lictor.explore.calls import Operation, Status
from pytest_lictor.explore.effects import REDIS_OUTAGES, Codes, Kind
from pytest_lictor.explore.protocols import names
from pytest_lictor.explore.protocols.base import WITHOUT_ERROR, Sequential
from pytest_lictor.explore.protocols.pipe import Opaque

START = re.compile(rb"\*[0-9]+\r\n\$")
_NOT_CALLS = frozenset({"AUTH", "CLIENT", "COMMAND", "DISCARD", "HELLO", "MULTI", "QUIT", "READONLY", "SELECT"})
"""Most of them set up a connection, so they occur only in some runs."""
_STREAMS = frozenset({"MONITOR", "PSUBSCRIBE", "PSYNC", "SSUBSCRIBE", "SUBSCRIBE", "SYNC"})
_SCRIPTS = frozenset({"EVAL", "EVAL_RO", "EVALSHA", "EVALSHA_RO", "FCALL", "FCALL_RO"})
_WITH_BODY = re.compile(rb"[$=*~%][1-9]")
_LOADING = b"-LOADING Redis is loading the dataset in memory\r\n"
_VALUES_PER_ELEMENT = {b"*": 1, b"~": 1, b">": 1, b"%": 2, b"|": 2}


def _operation_of(command: str, arguments: list[bytes]) -> Operation:
    if command in _SCRIPTS:  # the script and the number of keys come before the keys
        arguments = [*arguments[2:], *arguments[:1]]
    return names.command(command, arguments)._replace(codes=Codes.REDIS)


def _transaction(first: Operation | None) -> Operation:
    """Name it after its first command. It can have no error, after which the server would still be in it."""
    if first is None:
        return Operation("EXEC", kinds=WITHOUT_ERROR)
    finer = tuple(f"EXEC {name}" for name in first.finer)
    coarser = tuple(f"EXEC {name}" for name in first.coarser)
    return Operation(f"EXEC {first.name}", finer, (*coarser, "EXEC"), WITHOUT_ERROR)


class Redis(Sequential):
    @override
    async def relay_requests(self) -> None:
        is_in_transaction = False
        first_queued = None
        while True:
            name, *arguments = await self._read_command()
            command = name.decode("ascii").upper()
            if command in _STREAMS or (command == "CLIENT" and arguments[0].upper() == b"REPLY"):
                raise Opaque(f"Redis's {command}")
            operation = None
            if command == "EXEC":
                operation = _transaction(first_queued)
            elif is_in_transaction:
                first_queued = first_queued or _operation_of(command, arguments)
            elif command not in _NOT_CALLS:
                operation = _operation_of(command, arguments)
            if command in ("MULTI", "EXEC", "DISCARD"):
                is_in_transaction = command == "MULTI"
                first_queued = None
            await self._relay_command(operation)

    async def _relay_command(self, operation: Operation | None) -> None:
        if operation is None:
            self.expect_reply()
        else:
            call = await self.start_call(operation)
            if call.effect and call.kind is Kind.ERROR:
                self.requests.discard()
                code = call.effect.code
                await self.replies.send(f"-{code} injected fault\r\n".encode() if code else _LOADING)
                return
            self.expect_reply(call)
        await self.requests.forward()

    async def _read_command(self) -> list[bytes]:
        words = []
        for _ in range(int((await self.requests.read_until(b"\n")).removeprefix(b"*"))):
            length = int((await self.requests.read_until(b"\n")).removeprefix(b"$"))
            words.append((await self.requests.read(length + 2))[:-2])
        return words

    @override
    async def read_reply(self) -> bool:
        is_push = (await self.replies.peek()).startswith(b">")
        missing = 1
        is_recorded = is_push
        while missing:
            line = await self.replies.read_until(b"\n")
            prefix = line[:1]
            if not is_recorded:
                self._record(line)
                is_recorded = True
            if prefix != b"|":  # attributes precede their value
                missing -= 1
            if prefix in _VALUES_PER_ELEMENT:
                missing += _VALUES_PER_ELEMENT[prefix] * max(int(line[1:]), 0)
            elif prefix in (b"$", b"=", b"!") and int(line[1:]) >= 0:
                await self.replies.copy(int(line[1:]) + 2)
        return not is_push

    def _record(self, first_line: bytes) -> None:
        if first_line.startswith(b"-"):
            code = names.value_of(first_line[1:].partition(b" ")[0].strip())
            self.record_reply(Status.FAILED if code in REDIS_OUTAGES else Status.REJECTED, f"error {code}")
        else:
            self.record_reply(Status.SUCCEEDED, "ok", has_body=bool(_WITH_BODY.match(first_line)))
