"""Redis (RESP2 and RESP3). A call is a command, and a whole transaction is its ``EXEC``."""

from __future__ import annotations

import re

from pytest_lictor.explore.calls import Kind, Operation
from pytest_lictor.explore.protocols.base import WITHOUT_ERROR, Sequential
from pytest_lictor.explore.protocols.pipe import Opaque

START = re.compile(rb"\*[0-9]+\r\n\$")
_NOT_CALLS = frozenset({"AUTH", "CLIENT", "COMMAND", "DISCARD", "HELLO", "MULTI", "QUIT", "READONLY", "SELECT"})
"""Most of them set up a connection, so they occur only in some runs."""
_STREAMS = frozenset({"MONITOR", "PSUBSCRIBE", "PSYNC", "SSUBSCRIBE", "SUBSCRIBE", "SYNC"})
_LOADING = b"-LOADING Redis is loading the dataset in memory\r\n"
_VALUES_PER_ELEMENT = {b"*": 1, b"~": 1, b">": 1, b"%": 2, b"|": 2}


class Redis(Sequential):
    async def relay_requests(self) -> None:
        is_in_transaction = False
        while True:
            name, *arguments = await self._read_command()
            command = name.decode("ascii").upper()
            if command in _STREAMS or (command == "CLIENT" and arguments[0].upper() == b"REPLY"):
                raise Opaque(f"Redis's {command}")
            fault = None
            if command == "EXEC":  # after an error, the server would still be in the transaction
                fault = await self.start_call(Operation(command, WITHOUT_ERROR))
            elif command not in _NOT_CALLS and not is_in_transaction:
                fault = await self.start_call(Operation(command))
            if command in ("MULTI", "EXEC", "DISCARD"):
                is_in_transaction = command == "MULTI"
            if fault is Kind.ERROR:
                self.requests.discard()
                await self.replies.send(_LOADING)
            else:
                self.expect_reply(fault)
                await self.requests.forward()

    async def _read_command(self) -> list[bytes]:
        words = []
        for _ in range(int((await self.requests.read_until(b"\n")).removeprefix(b"*"))):
            length = int((await self.requests.read_until(b"\n")).removeprefix(b"$"))
            words.append((await self.requests.read(length + 2))[:-2])
        return words

    async def read_reply(self) -> bool:
        is_push = (await self.replies.peek()).startswith(b">")
        missing = 1
        while missing:
            line = await self.replies.read_until(b"\n")
            prefix = line[:1]
            if prefix != b"|":  # attributes precede their value
                missing -= 1
            if prefix in _VALUES_PER_ELEMENT:
                missing += _VALUES_PER_ELEMENT[prefix] * max(int(line[1:]), 0)
            elif prefix in (b"$", b"=", b"!") and int(line[1:]) >= 0:
                await self.replies.copy(int(line[1:]) + 2)
        return not is_push
