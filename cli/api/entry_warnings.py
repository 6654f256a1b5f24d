"""Prints the agent's warnings about written entries and intentions, such as dangling references."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from cli.api.client import Api
from cli.errors import UserFacingError
from raftstate.model.values.input_warnings import warn

WAIT_S = 3.0


def print_warnings(api: Api, changes: list[dict[str, Any]]) -> bool:
    """Print the warnings about ``changes``, a ``/v1/batch`` request body. Return whether the agent checked them."""
    warnings = _fetch(api, changes)
    for text in warnings or ():
        warn(text)
    return warnings is not None


@contextmanager
def warning_of(api: Api, change: dict[str, Any]) -> Iterator[None]:
    """Compare a change with the state before it, and print the warnings if the block succeeds in writing it."""
    warnings = _fetch(api, [change])
    yield
    for text in warnings or ():
        warn(text)


def _fetch(api: Api, changes: list[dict[str, Any]]) -> list[str] | None:
    """Return None on any error: warnings never change a command's outcome, and Consul lacks the endpoint."""
    try:
        return api.copy_with(wait_s=min(api.wait_s, WAIT_S)).config.batch_warnings(changes)
    except UserFacingError:
        return None
