"""HTTP/2 for the rest of the sidecar, as :mod:`proxy.router.entry` is for HTTP/1.1."""

from __future__ import annotations

from collections.abc import Callable

from proxy.http.manager import OutboundManager
from proxy.http.options import HttpOptions
from proxy.net.channel import Channel
from proxy.router.entry import InboundManager
from proxy.router.h2 import OutboundHttp2Connection
from proxy.router.h2_app import InboundHttp2Connection
from proxy.router.instances2 import InstancePool


class InboundHttp2(InboundManager[InboundHttp2Connection]):
    """HTTP/2 in front of the local app."""

    def __init__(self, options: HttpOptions) -> None:
        super().__init__(options, InboundHttp2Connection)


class OutboundHttp2(OutboundManager[InstancePool]):
    """HTTP/2 behind an upstream's listener."""

    def serve(self, downstream: Channel, on_done: Callable[[], None] | None = None) -> OutboundHttp2Connection:
        """Serve a connection of the app. ``on_done`` is called once, at its end."""
        return OutboundHttp2Connection(self, downstream, on_done)
