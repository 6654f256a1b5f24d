"""An example filter, written as docs/design/extending.md describes: it marks messages, and rejects one path."""

import asyncio

from proxy.filters.context import FilterContext
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter, Pause
from proxy.message.head import ResponseHead
from proxy.message.headers import headers_of
from proxy.message.local_reply import LocalReply, Reason

TEAPOT = LocalReply(418, Reason("teapot", "teapot", public=True), "no coffee here")


class StampFilter(Filter):
    def __init__(self, proxy: str) -> None:
        self._stamp = headers_of([(b"x-stamp-" + proxy.encode(), b"1")])

    def on_request(self, exchange: Exchange) -> LocalReply | Pause | None:
        exchange.headers = exchange.headers.plus(self._stamp)
        if exchange.target == b"/a/coffee":
            return TEAPOT
        if exchange.target == b"/a/broken":
            raise RuntimeError("a bug in the filter")
        return Pause(asyncio.sleep(0)) if exchange.target == b"/a/later" else None

    def on_response(self, exchange: Exchange, response: ResponseHead) -> None:
        response.headers = response.headers.plus(self._stamp)


def build(context: FilterContext) -> Filter | None:
    return StampFilter(context.me.service) if context.me is not None else None
