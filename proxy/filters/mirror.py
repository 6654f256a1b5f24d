# mypy: disable-error-code="explicit-override"
"""Traffic mirroring: selects the requests that are also sent to other services (:mod:`proxy.router.mirror`).

The mirrored request is sent after the original has its response, so it can neither delay nor fail the original.
"""

import random
import time
from collections.abc import Callable, Iterable
from typing import Final

from proxy.filters.context import FilterContext
from proxy.http.exchange import BodyCopy, Exchange
from proxy.http.pipeline import Filter
from proxy.limits.rate_limiter import matches_any_path
from proxy.matching.conditions import Conditions
from proxy.message.head import RequestView
from proxy.message.headers import HeaderNames, headers_of
from proxy.message.local_reply import APP
from proxy.router.mirror import MirroredRequest, Mirrors
from raftstate.model.proxy.request_tests import RequestTests

BODY_BYTES_MAX: Final = 64 * 1024
"""Requests with a longer body are not mirrored."""
MIRROR_HEADER: Final = b"x-lictor-copy-of"
"""Names the service that a mirrored request was meant for. Such a request is not mirrored again."""
_NOT_MIRRORED: Final = HeaderNames((b"content-length", b"expect"))


class MirrorFilter(Filter):
    """Mirrors the selected requests, in the form in which the app receives them."""

    def __init__(
        self,
        service: str,
        entries: Iterable[RequestTests],
        mirrors: Mirrors,
        random: Callable[[], float],
        clock: Callable[[], float],
    ) -> None:
        """``clock`` returns Unix time."""
        self._mirror_header = headers_of([(MIRROR_HEADER, service.encode())])
        self._rules = [
            (mirror, Conditions(mirror.match), entry.until) for entry in entries for mirror in entry.mirrors
        ]
        self._mirrors, self._random, self._clock = mirrors, random, clock

    def on_request(self, exchange: Exchange) -> None:
        route_mirrors = exchange.route.mirrors if exchange.route is not None else ()
        if not (route_mirrors or self._rules):
            return
        if exchange.upgrade or exchange.method == b"CONNECT" or exchange.headers.values_folded(MIRROR_HEADER):
            return
        now, request = self._clock(), exchange.request()
        services = [
            mirror.service
            for mirror, conditions, until in self._rules
            if now < until and matches_any_path(conditions, request) and self._random() * 100 < mirror.percent
        ]
        services += [item.service for item in route_mirrors if self._random() * 100 < item.percent]
        if services:
            head = RequestView(
                exchange.method, exchange.target, exchange.headers.without(_NOT_MIRRORED).plus(self._mirror_header)
            )
            exchange.set_filter_state(self, MirroredRequest(tuple(dict.fromkeys(services)), head))
            exchange.body_copy = BodyCopy(BODY_BYTES_MAX)

    def on_end(self, exchange: Exchange) -> None:
        request, copy = exchange.filter_state(self), exchange.body_copy
        if not isinstance(request, MirroredRequest) or copy is None:
            return
        if exchange.origin == APP and exchange.request_complete:
            body = b"".join(copy.pieces) if copy.pieces is not None else None
            self._mirrors.send(request, body, exchange.status, exchange.grpc_status, exchange.seconds)


def build(context: FilterContext) -> Filter | None:
    """Return the filter if mirrors are configured."""
    configured = context.routes_mirror or any(entry.mirrors for entry in context.tests)
    if context.mirrors is None or context.me is None or not configured:
        return None
    return MirrorFilter(context.me.service, context.tests, context.mirrors, random.random, time.time)
