"""HTTP method override headers, which ask the app to treat a request as having another method. Pure."""

from typing import Final

from proxy.message.headers import HeaderNames, Headers

OVERRIDE_HEADERS: Final = (b"x-http-method-override", b"x-http-method", b"x-method-override")
OVERRIDES_MAX: Final = 4
"""If a rule depends on the method, a request with more override methods than this is denied."""
OVERRIDE_NAMES: Final = HeaderNames(OVERRIDE_HEADERS)
"""Matches every spelling that an app may read as one of these headers."""


def overriding_methods(method: str, headers: Headers) -> list[str]:
    """Return the methods other than ``method`` that an app may execute. Apps ignore their case."""
    if not headers.has_any(OVERRIDE_NAMES):
        return []
    methods: set[bytes] = set()
    for name in OVERRIDE_HEADERS:
        for value in headers.values_folded(name):
            methods.update(value.split(b","))
    return sorted({item.decode("latin-1").strip().upper() for item in methods} - {method, ""})
