"""Warnings about input that is accepted although it is probably a mistake.

Code that reads input calls `warn`. The entry point decides where warnings go: the CLI prints them, the HTTP API
returns them in a header and logs them. A warning never changes a result, and must not contain secrets.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

WARNING_HEADER = "X-Lictor-Warning"
"""The response header in which the HTTP API returns a warning. It may be repeated."""

_handler: ContextVar[Callable[[str], object] | None] = ContextVar("input_warnings", default=None)
_lenient: ContextVar[bool] = ContextVar("lenient_input", default=False)


def warn(text: str) -> None:
    """Pass a warning to the innermost `WarningsTo`. Without one, it is dropped."""
    if (handler := _handler.get()) is not None:
        handler(text)


class WarningsTo:
    """Context manager that passes warnings to ``handler``.

    It is a class rather than a generator for speed, because every API request enters it.
    """

    __slots__ = ("_handler", "_token")

    def __init__(self, handler: Callable[[str], object]) -> None:
        self._handler = handler

    def __enter__(self) -> None:
        self._token = _handler.set(self._handler)

    def __exit__(self, *_: object) -> None:
        _handler.reset(self._token)


@contextmanager
def lenient() -> Iterator[None]:
    """Turn the errors that are passed to `warn_if_lenient` into warnings.

    An agent reads its configuration files this way: a mistake that affects one service must not take down the other
    services, DNS and sidecars of the host.
    """
    token = _lenient.set(True)
    try:
        yield
    finally:
        _lenient.reset(token)


def warn_if_lenient(warning: str) -> bool:
    """Within `lenient`, warn and return True. Otherwise return False, and the caller rejects the input."""
    if _lenient.get():
        warn(warning)
    return _lenient.get()
