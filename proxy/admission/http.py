"""HTTP in front of the app: requests from the mesh, each authorized, of either version."""

from __future__ import annotations

from collections.abc import Callable, Container

from proxy.filters.fault import RequestFaults
from proxy.filters.mirror import RequestCopies
from proxy.http.caller import Caller
from proxy.http.h2.protocol_detector import ProtocolDetector
from proxy.http.options import HttpOptions
from proxy.limits.rate_limiter import RequestLimiter
from proxy.net.channel import Channel, Early
from proxy.router.entry import InboundHttp
from proxy.router.entry2 import InboundHttp2


class AppHttp:
    """The HTTP connections to one app."""

    def __init__(self, options: HttpOptions) -> None:
        self.http1 = InboundHttp(options)
        self.http2 = InboundHttp2(options)
        self._detecting: dict[Channel, Callable[[Exception | None], None]] = {}
        """Connections whose version is not known yet, with what releases their resources."""

    @property
    def options(self) -> HttpOptions:
        """Options of new connections."""
        return self.http1.options

    def use(self, options: HttpOptions) -> None:
        """Set the options of new connections."""
        self.http1.options = self.http2.options = options

    def limit(self, limiter: RequestLimiter | None) -> None:
        """Admit as many requests as ``limiter`` says; None: any number."""
        self.http1.limiter = self.http2.limiter = limiter

    def test(self, faults: RequestFaults | None, copies: RequestCopies | None) -> None:
        """Inject these faults into requests, and copy them. Copies are of HTTP/1.1 alone."""
        self.http1.faults = self.http2.faults = faults
        self.http1.copies = copies

    def serve(self, channel: Channel, app: Channel, app_early: Early, caller: Caller) -> None:
        """Serve a connection as :meth:`proxy.http.InboundHttp.serve`, once its first bytes show the version.

        ``app``: a connection to the app that exists already, and ``app_early`` its peer until now.
        """

        def begin(http2: bool) -> None:
            del self._detecting[channel]
            connection = (self.http2 if http2 else self.http1).serve(channel, caller)
            connection.adopt(app)
            app_early.release(app.peer)

        def end(error: Exception | None) -> None:
            if self._detecting.pop(channel, None) is not None:
                app.abort(error)
                if caller.on_done is not None:
                    caller.on_done()

        self._detecting[channel] = end
        ProtocolDetector(channel, begin, end)

    def recheck(self, sources: Container[tuple[str, str]]) -> int:
        """Authorize the requests that are under way from ``sources``, (service, instance), again; return how many
        ended."""
        return self.http1.recheck(sources) + self.http2.recheck(sources)

    def drain(self) -> None:
        """Let requests under way end, then close their connections; close idle ones at once."""
        self.http1.drain()
        self.http2.drain()
        self._cut_detecting()

    async def close(self) -> None:
        """Cut all connections."""
        self._cut_detecting()
        await self.http1.close()
        await self.http2.close()

    def _cut_detecting(self) -> None:
        for channel, end in list(self._detecting.items()):
            channel.abort()
            end(None)
