# mypy: disable-error-code="explicit-override"
"""Admits requests without mTLS, but only for the paths that a service exposes."""

from collections.abc import Callable

from proxy.filters.context import FilterContext
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.message.local_reply import PATH_NOT_EXPOSED, LocalReply


class ExposedPathsFilter(Filter):
    """Matches the raw path, because the app may interpret any other spelling as a different path."""

    def __init__(self, service: str, is_exposed: Callable[[str], bool]) -> None:
        self._is_exposed = is_exposed
        message = f"{service!r} exposes no such path: without mTLS it serves only its exposed paths"
        self._not_found = LocalReply(404, PATH_NOT_EXPOSED, message)

    def on_request(self, exchange: Exchange) -> LocalReply | None:
        return None if self._is_exposed(exchange.target.partition(b"?")[0].decode("latin-1")) else self._not_found

    def on_policy_change(self, exchange: Exchange) -> LocalReply | None:
        return self.on_request(exchange)


def build(context: FilterContext) -> Filter | None:
    """Return the filter at a port for exposed paths."""
    return ExposedPathsFilter(context.service, context.is_exposed) if context.is_exposed is not None else None
