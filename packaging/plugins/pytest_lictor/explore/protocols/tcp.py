"""Any other protocol. A call is what the app sends after a reply, named by its first word if it has one."""

from __future__ import annotations

import re

from pytest_lictor.explore.calls import Operation
from pytest_lictor.explore.protocols.base import WITHOUT_ERROR, Sequential
from pytest_lictor.explore.protocols.pipe import Opaque

_TLS_HELLO = re.compile(rb"\x16\x03[\x00-\x04]..\x01", re.DOTALL)
_WORD = re.compile(rb"([A-Za-z]{2,16})[ \r\n]")


class Tcp(Sequential):
    async def relay_requests(self) -> None:
        while True:
            data = await self.requests.peek()
            if _TLS_HELLO.search(data, endpos=64):  # MySQL sends a short message before it
                raise Opaque("TLS")
            if not self._awaited:
                word = _WORD.match(data)
                operation = Operation(word[1].decode() if word else "request", WITHOUT_ERROR)
                self.expect_reply(await self.start_call(operation))
            await self.requests.copy(len(data))

    async def read_reply(self) -> bool:
        await self.replies.read(len(await self.replies.peek()))
        return True
