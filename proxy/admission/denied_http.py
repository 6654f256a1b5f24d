"""Responds with 403 to a denied Envoy, which would take a closed connection for a failure of the instance."""

from proxy.admission.service import AppService
from proxy.errors import StreamClosed
from proxy.net.channel import Channel
from proxy.router.app_client import AppClient
from raftstate.model.values.identity import Identity

CONNECTIONS_MAX = 128
"""Beyond this, the oldest is closed."""


class DeniedConnections:
    """The HTTP connections of denied callers. They never reach the app, and use none of its connection limit."""

    def __init__(self, service: AppService) -> None:
        self._service = service
        self._open: dict[Channel, Identity] = {}

    def serve(self, channel: Channel, identity: Identity) -> None:
        """Pass a connection's requests to the filters, which deny and count them."""

        def forget() -> None:
            self._open.pop(channel, None)

        if len(self._open) >= CONNECTIONS_MAX:
            self._close(next(iter(self._open)))
        self._open[channel] = identity
        counters = self._service.traffic.requests_of(identity)
        self._service.http.serve_without_app(AppClient(channel, counters, identity, _never_connect, forget))

    def recheck(self) -> None:
        """Close the connections of the callers that are now allowed, so that they connect again."""
        authorizer = self._service.authorizer
        for channel, identity in list(self._open.items()):
            if authorizer.authorize(identity).allowed or authorizer.audits(identity):
                self._close(channel)

    def _close(self, channel: Channel) -> None:
        self._open.pop(channel, None)
        peer = channel.peer
        channel.abort()
        peer.abort(StreamClosed("the connection was denied"))


async def _never_connect(peer: Channel) -> Channel:
    raise PermissionError("the connection was denied")
