"""Any other protocol. A call is what the app sends after a reply, named by its first words if it has any.

A reply may be an error, so the exploration reports these calls as a doubt.
"""

import re
from typing import override

from pytest_lictor.explore.calls import Operation, Status
from pytest_lictor.explore.effects import Kind
from pytest_lictor.explore.protocols import names
from pytest_lictor.explore.protocols.base import WITHOUT_ERROR, Sequential
from pytest_lictor.explore.protocols.pipe import Opaque

_TLS_HELLO = re.compile(rb"\x16\x03[\x00-\x04]..\x01", re.DOTALL)
_TLS = "TLS. To explore it, turn TLS off in the client"
_WORDS = re.compile(rb"([A-Za-z]{2,16})(?: ([!-~]+)|[ \r\n])")
_LOGINS = ("AUTH", "CONNECT", "LOGIN", "PASS")
"""The argument of these is a secret."""


def _operation_of(data: bytes) -> Operation:
    if words := _WORDS.match(data):
        word = words[1].decode()
        return names.command(word, [words[2]] if words[2] and word.upper() not in _LOGINS else [])
    return Operation("request")


class Tcp(Sequential):
    ALWAYS_REPLIES = False

    @override
    async def relay_requests(self) -> None:
        while True:
            data = await self.requests.peek()
            if _TLS_HELLO.search(data, endpos=64):  # some protocols send a short message before it
                raise Opaque(_TLS)
            if not self._awaited:
                operation = _operation_of(data)._replace(kinds=WITHOUT_ERROR - {Kind.CUT_REPLY})
                self.expect_reply(await self.start_call(operation))
            await self.requests.copy(len(data))

    @override
    async def read_reply(self) -> bool:
        await self.replies.read(len(await self.replies.peek()))
        for call in self.oldest_calls:
            call.is_understood = False
        self.record_reply(Status.SUCCEEDED, "answered")
        return True
