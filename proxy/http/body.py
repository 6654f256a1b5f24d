"""Body transforms: how a filter rewrites a body as it streams, for every HTTP version.

A filter sets ``request_transform`` or ``response_transform`` on the exchange, and removes ``Content-Length`` from the
head. The codecs take care of framing, backpressure and fairness.
"""

from typing import Final

from proxy.message.headers import Field
from proxy.net.mypyc_hints import mypyc_attr

TURN_BYTES: Final = 64 * 1024
"""How much of one response is transformed before the event loop serves others."""


@mypyc_attr(allow_interpreted_subclasses=True)
class BodyTransform:
    """Rewrites one body. For a request, the methods may raise :class:`~proxy.http.errors.BadRequest`."""

    def __init__(self, *, keeps_trailers: bool = True) -> None:
        self.keeps_trailers = keeps_trailers
        """Whether a response's trailers still follow the body."""

    def convert(self, data: bytes, *, more: bool) -> bytes:
        """Return the output for the next piece. ``more``: further input is waiting, so output may be held back."""
        raise NotImplementedError

    def finish(self, trailers: list[Field]) -> bytes:
        """Return the end of the output."""
        raise NotImplementedError


def transformed_piece(transform: BodyTransform, data: bytes, *, end: bool) -> bytes:
    """Return the output for a piece of a request's body, which may be the last."""
    output = transform.convert(data, more=False)
    return output + transform.finish([]) if end else output
