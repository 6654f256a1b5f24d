"""A client whose requests go to the app behind this proxy."""

from collections.abc import Awaitable, Callable

from proxy.http.client import Client
from proxy.http.counters import HttpCounters
from proxy.http.options import HttpOptions
from proxy.http.timeouts import Timeouts
from proxy.net.channel import Channel
from raftstate.model.values.identity import Identity

Dial = Callable[[Channel], Awaitable[Channel]]
"""Opens a connection to the app. Everything that the app sends goes to the given channel.

Raises ProxyError or OSError.
"""


class AppClient(Client):
    """A caller from the mesh. Its connections to the app are not shared with any other caller."""

    def __init__(
        self,
        channel: Channel,
        counters: HttpCounters,
        identity: Identity,
        dial: Dial,
        on_close: Callable[[], None] | None = None,
    ) -> None:
        super().__init__(channel, counters, identity, on_close)
        self.dial = dial
        self.on_bad_response: Callable[[str, str], None] | None = None
        """Called with the calling service and the failure after the app sent no valid response."""

    def report_bad_response(self, failure: str) -> None:
        """Report that the app sent no valid response to one of the client's requests."""
        if self.on_bad_response is not None:
            self.on_bad_response(self.identity.name, failure)


def app_timeouts(options: HttpOptions, now: float) -> Timeouts | None:
    """Return the timeouts of a request to the app; None if no limit applies."""
    return Timeouts(options.response_timeout_s, 0.0, 0.0, now) if options.response_timeout_s else None
