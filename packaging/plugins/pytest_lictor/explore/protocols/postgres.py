"""PostgreSQL. A call is a query or the execution of a prepared statement, named by its first word."""

from __future__ import annotations

import re
from collections.abc import Callable

from pytest_lictor.explore.calls import Kind, Operation
from pytest_lictor.explore.protocols.base import Close, Sequential
from pytest_lictor.explore.protocols.pipe import Opaque, Pipe

START = re.compile(rb"\x00\x00..(\x00\x03\x00.|\x04\xd2\x16[\x2e-\x30])", re.DOTALL)
_ENCRYPTION_REQUESTS = (b"\x04\xd2\x16\x2f", b"\x04\xd2\x16\x30")
_FIRST_WORD = re.compile(rb"(?:[\s(]|--[^\n]*|/\*.*?\*/)*+([A-Za-z]+)", re.DOTALL)
_NOT_CALLS = ("", "DEALLOCATE")
"""Drivers send them in some runs, to test a connection or to manage their prepared statements."""
_SHUTDOWN = b"SFATAL\0VFATAL\0C57P01\0Mterminating connection due to administrator command\0\0"
"""A fatal error, because the app and the server would disagree about the transaction after any other."""


def _first_word(sql: bytes) -> str:
    match = _FIRST_WORD.match(sql)
    return match[1].decode().upper() if match else ""


async def _read_body(pipe: Pipe) -> bytes:
    return await pipe.read(int.from_bytes(await pipe.read(4)) - 4)


class Postgres(Sequential):
    PROMPTS = (b"G",)  # CopyInResponse

    def __init__(self, requests: Pipe, replies: Pipe, begin: Callable[[Operation], Kind | None]) -> None:
        super().__init__(requests, replies, begin)
        self._has_asked_for_encryption = False
        self._statements: dict[bytes, str] = {}
        self._portals: dict[bytes, str] = {}

    async def relay_requests(self) -> None:
        while await _read_body(self.requests) in _ENCRYPTION_REQUESTS:
            self._has_asked_for_encryption = True
            await self.requests.forward()
        self.expect_reply(None)
        await self.requests.forward()
        fault = None
        while True:
            tag = await self.requests.read(1)
            word = self._executed_word(tag, await _read_body(self.requests))
            if word not in _NOT_CALLS:
                fault = await self.start_call(Operation(word)) or fault
            if fault is Kind.ERROR:
                await self.replies.send(b"E" + (4 + len(_SHUTDOWN)).to_bytes(4) + _SHUTDOWN)
                raise Close
            if tag in (b"Q", b"S", b"F"):  # Query, Sync and FunctionCall each lead to one ReadyForQuery
                self.expect_reply(fault)
                fault = None
            await self.requests.forward()

    def _executed_word(self, tag: bytes, body: bytes) -> str:
        """Follow Parse and Bind, and return the first word of what a Query or an Execute runs."""
        first, _, rest = body.partition(b"\0")
        if tag == b"P":
            self._statements[first] = _first_word(rest)
        elif tag == b"B":
            self._portals[first] = self._statements.get(rest.partition(b"\0")[0], "EXECUTE")
        elif tag == b"Q":
            return _first_word(first)
        elif tag == b"E":
            if self._portals.get(first) == "COPY":  # the server may ignore the next Sync
                raise Opaque("COPY as a prepared statement")
            return self._portals.get(first, "EXECUTE")
        return ""

    async def read_reply(self) -> bool:
        tag = await self.replies.read(1)
        if self._has_asked_for_encryption:
            self._has_asked_for_encryption = False
            if tag != b"N":
                raise Opaque("TLS")
            return False
        await _read_body(self.replies)
        return tag == b"Z"
