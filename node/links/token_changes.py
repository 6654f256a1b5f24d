"""Detects changes of a token's permissions in another datacenter, from this datacenter's copy of the ACLs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from node.access.tokens import RETRY_S, WATCH_WAIT_S, lookup_key, using_token
from node.backend import Backend
from node.errors import NodeError
from node.tasks import Tasks

Listener = Callable[[], None]


class TokenChanges:
    """Runs one local blocking query for each token that has listeners."""

    def __init__(self, datacenter: str, home: Backend, tasks: Tasks) -> None:
        """``datacenter``: where the permissions apply. ``home``: this node's own backend."""
        self._datacenter, self._home, self._tasks = datacenter, home, tasks
        self._followed: dict[str, tuple[set[Listener], asyncio.Task[Any]]] = {}

    @contextmanager
    def listen(self, token: str, listener: Listener) -> Iterator[None]:
        """Call ``listener`` whenever the token is deleted or its permissions may have changed."""
        if token not in self._followed:
            added: set[Listener] = set()
            self._followed[token] = added, self._tasks.spawn(self._follow(token, added))
        listeners, task = self._followed[token]
        listeners.add(listener)
        try:
            yield
        finally:
            listeners.remove(listener)
            if not listeners:
                del self._followed[token]
                task.cancel()

    async def _follow(self, token: str, listeners: set[Listener]) -> None:
        params = {"secret_hash": lookup_key(token), "datacenter": self._datacenter}
        index, is_first = 0, True
        grants: object = object()  # unknown: if the first read fails, the next result counts as a change
        while True:
            try:
                with using_token(""):  # the lookup must keep working after the token is deleted
                    result = await self._home.query(
                        "acl.resolve", params, mode="stale", min_index=index, wait_s=WATCH_WAIT_S if index else 0.0
                    )
            except NodeError:
                await asyncio.sleep(RETRY_S)
            else:
                if not is_first and result.raw != grants:
                    for listener in listeners:
                        listener()
                index, grants = max(result.index, 1), result.raw
            is_first = False
