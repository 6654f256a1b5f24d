# mypy: disable-error-code="explicit-override"
"""Applies the ``RequestNormalization`` actions of the ``mesh`` configuration entry, before any rule is matched.

Source: the options of the same names in Envoy's HTTP connection manager, which Consul sets.
"""

import re
from typing import Final

from proxy.filters.context import FilterContext
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.message.headers import headers_of
from proxy.message.local_reply import BAD_REQUEST, REDIRECT, LocalReply
from raftstate.model.proxy.normalization import (
    DROP_HEADER,
    KEEP_UNCHANGED,
    UNESCAPE_AND_FORWARD,
    UNESCAPE_AND_REDIRECT,
    RequestNormalization,
    setting,
)
from raftstate.model.proxy.traffic import RefusalKind

_SLASH: Final = re.compile(rb"%2[Ff]")
_BACKSLASH: Final = re.compile(rb"%5[Cc]")
_SLASHES: Final = re.compile(rb"/{2,}")
_ESCAPED_SLASH: Final = LocalReply(
    400,
    BAD_REQUEST,
    f"path has an escaped slash or backslash, which {setting('PathWithEscapedSlashesAction')} rejects: "
    f"to allow it, set that to {KEEP_UNCHANGED}",
).of_kind(RefusalKind.AMBIGUOUS_PATH.value)
_UNDERSCORE: Final = LocalReply(
    400, BAD_REQUEST, f"a header name has an underscore, which {setting('HeadersWithUnderscoresAction')} rejects"
)


class RequestNormalizationFilter(Filter):
    """Edits or rejects escaped slashes, repeated slashes, and header names with underscores."""

    def __init__(self, settings: RequestNormalization) -> None:
        self._merge_slashes = settings.merge_slashes
        self._escaped_slashes = "" if settings.escaped_slashes == KEEP_UNCHANGED else settings.escaped_slashes
        self._underscores = settings.underscores

    def on_request(self, exchange: Exchange) -> LocalReply | None:
        if self._underscores and any(b"_" in name for name, _ in exchange.headers.fields()):
            if self._underscores != DROP_HEADER:
                return _UNDERSCORE
            exchange.headers = exchange.headers.without_underscores()
        raw_path, mark, query = exchange.target.partition(b"?")
        path = (
            _BACKSLASH.sub(rb"\\", _SLASH.sub(b"/", raw_path))
            if self._escaped_slashes and b"%" in raw_path
            else raw_path
        )
        had_escaped_slash = path != raw_path
        if self._merge_slashes and b"//" in path:
            path = _SLASHES.sub(b"/", path)
        if had_escaped_slash and self._escaped_slashes != UNESCAPE_AND_FORWARD:
            if self._escaped_slashes != UNESCAPE_AND_REDIRECT or exchange.received.grpc:
                return _ESCAPED_SLASH
            location = b"/" + path.lstrip(b"/\\") + mark + query  # with two slashes it would name another host
            return LocalReply(307, REDIRECT, location.decode("latin-1"), headers_of([(b"location", location)]), b"")
        if path != raw_path:
            exchange.target = path + mark + query
        return None

    def allows_trailer(self, exchange: Exchange, name: bytes) -> bool:
        return not self._underscores or b"_" not in name


def build(context: FilterContext) -> Filter | None:
    """Return the filter for inbound and ingress requests, if the mesh entry configures any normalization."""
    settings = context.normalization
    if context.ingress is None and context.authorizer is None:
        return None
    if settings.merge_slashes or settings.underscores or settings.escaped_slashes not in ("", KEEP_UNCHANGED):
        return RequestNormalizationFilter(settings)
    return None
