"""What a request gets from a sidecar or gateway itself, in place of being sent on or before that."""

from __future__ import annotations

from typing import Final

RATE_LIMITED: Final = "rate-limited"
"""Origin of the reply to a request beyond a number of requests a second."""
FAULT: Final = "fault"
"""Origin of the reply to a request that meets an injected fault."""


class OwnReply:
    """A reply, or only a delay."""

    def __init__(
        self,
        status: int,
        text: str,
        origin: str,
        *,
        wait_s: int = 0,
        delay_s: float = 0.0,
        for_outsiders: bool = False,
    ) -> None:
        self.status = status
        """0: the request goes on after the delay."""
        self.text = text
        self.origin = origin
        """Who replied, as :class:`proxy.http.options.HttpStats` counts it."""
        self.wait_s = wait_s
        """After which time the client may ask again; 0: it is told nothing of that."""
        self.delay_s = delay_s
        self.for_outsiders = for_outsiders
        """Whether clients outside of the mesh are told the text, too."""
