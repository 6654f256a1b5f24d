"""HTTP/1.1 for the rest of the sidecar: in front of the local app, and behind an upstream's listener.

Not compiled: it runs once for each connection.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Generic, Protocol, TypeVar

from proxy.http.caller import Caller
from proxy.http.manager import ConnectionManager, ManagedConnection
from proxy.http.options import HttpOptions
from proxy.net.channel import Channel
from proxy.router.h1_app import InboundConnection


class InboundClient(ManagedConnection, Protocol):
    """A connection from the mesh, each of whose requests is authorized."""

    caller: Caller

    def __init__(self, manager: ConnectionManager, channel: Channel, caller: Caller) -> None: ...

    def recheck(self) -> int:
        """Authorize what is under way again; return how many requests ended."""


AnyConnection = TypeVar("AnyConnection", bound=InboundClient)


class InboundManager(ConnectionManager, Generic[AnyConnection]):
    """The connections from the mesh to the local app, for one version of HTTP."""

    def __init__(self, options: HttpOptions, kind: type[AnyConnection]) -> None:
        super().__init__(options)
        self._kind = kind

    def serve(self, downstream: Channel, caller: Caller) -> AnyConnection:
        """Serve a connection; its bytes go to the returned object as the channel's peer. ``adopt`` of that takes an
        existing connection to the app."""
        return self._kind(self, downstream, caller)

    def recheck(self, sources: Container[tuple[str, str]]) -> int:
        """Authorize what is under way from ``sources``, (service, instance), again; return how many requests
        ended."""
        return sum(
            each.recheck()
            for each in list(self.connections)
            if isinstance(each, self._kind) and each.caller.source in sources
        )


class InboundHttp(InboundManager[InboundConnection]):
    """HTTP/1.1 in front of the local app."""

    def __init__(self, options: HttpOptions) -> None:
        super().__init__(options, InboundConnection)

    def unanswered(self, since: float) -> list[str]:
        """Return the calling service of each request from before ``since`` (the loop's time) that has no answer,
        though its caller has ended its side."""
        found = [each for each in self.connections if isinstance(each, InboundConnection) and each.unanswered(since)]
        return [each.caller.identity.service for each in found]
