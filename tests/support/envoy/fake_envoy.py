"""A stand-in for Envoy on an xDS stream."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

import msgspec

from node.api.envoy import messages, types
from node.api.envoy.session import Session
from raftstate.model.proxy.sidecar import SidecarUpdate
from raftstate.model.rows.intention import Intention
from tests.support.envoy.xds import make_snapshot

ALLOW = Intention("web", "backend", action="allow")
OTHER = Intention("api", "backend", action="allow")
WEB = f"{types.HTTP_RBAC}:web"


class Envoy:
    """An Envoy that keeps what it has when it refuses something."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.has: dict[str, bytes] = {}
        """Listeners and configurations of filters by name."""
        self.refuses: Callable[[str, bytes], bool] = lambda name, resource: False

    def ask(self, *names: str) -> None:
        """Subscribe to listeners, and to configurations of filters by name."""
        self.session.request(messages.DeltaRequest(type_url=types.LISTENER))
        self.session.request(messages.DeltaRequest(type_url=types.EXTENSION, resource_names_subscribe=names))
        self.follow()

    def follow(self) -> None:
        """Take what is sent until there is nothing more."""
        while responses := self.session.responses():
            for one in responses:
                answer = messages.DeltaRequest(type_url=one.type_url, response_nonce=one.nonce)
                # As after a failed validation, one bad resource keeps the whole response from being applied.
                if any(self.refuses(row.name, row.resource.value) for row in one.resources):
                    answer.error_detail.message = "no such thing"
                else:
                    self.has |= {row.name: row.resource.value for row in one.resources}
                    for name in one.removed_resources:
                        self.has.pop(name, None)
                self.session.request(answer)

    def change(self, *intentions: Intention, **of_sidecar: Any) -> None:
        own = msgspec.structs.replace(make_snapshot(protocol="http").self, **of_sidecar)
        self.session.update(SidecarUpdate(version=2, intentions=intentions, self=own))
        self.follow()


class Context:
    """A stream of gRPC that takes a message when it is let."""

    def __init__(self) -> None:
        self.begun, self.may_leave = asyncio.Event(), asyncio.Event()
        self.sent: list[str] = []

    async def write(self, response: str) -> None:
        self.begun.set()
        await self.may_leave.wait()
        self.sent.append(response)


async def nothing() -> AsyncIterator[Any]:
    await asyncio.Event().wait()
    yield
