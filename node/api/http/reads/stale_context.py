"""Lets a handler run without a leader, on the state that any server has."""

from collections.abc import Mapping
from copy import copy
from typing import Any, cast

from node.api.http.requests.context import Context
from node.backend.interface import Backend, QueryResult, Reads


def stale_context(ctx: Context) -> Context:
    """Return a context in which every query is a stale read."""
    stale = copy(ctx)
    stale.backend = cast(Reads, _StaleReads(ctx.backend))
    stale.unfiltered = cast(Backend, _StaleReads(ctx.unfiltered))
    return stale


class _StaleReads:
    def __init__(self, backend: Reads) -> None:
        self._backend = backend

    async def query(self, name: str, params: Mapping[str, Any] | None = None, **options: Any) -> QueryResult:
        options["mode"] = "stale"
        return await self._backend.query(name, params, **options)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._backend, name)
