"""Follows this datacenter's copies of the tokens with which another datacenter is watched."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from node.backend.acl.token_versions import version_of
from node.backend.acl.tokens import RETRY_S, WATCH_WAIT_S, lookup_key, using_token
from node.backend.interface import Backend
from node.errors import NodeError
from node.tasks import Tasks
from raftstate.model.rows.acl import Grants

NOT_READ = b""
UNREADABLE = b"unreadable"
"""The first read has failed. The token may change before the next one, so that one's result counts as a change."""
ABSENT = b"absent"
"""The version of a token that was deleted, or that only the other datacenter has."""
Listener = Callable[[bytes, bytes], None]
"""Takes a token's previous version and its new one."""


@dataclass
class _Token:
    """One followed token."""

    listeners: set[Listener] = field(default_factory=set)
    version: bytes = NOT_READ
    """`NOT_READ`, then perhaps `UNREADABLE`, and then `ABSENT` or the version of its permissions."""

    def update(self, version: bytes) -> None:
        previous = self.version
        self.version = version
        if version != previous:
            for listener in self.listeners:
                listener(previous, version)


class TokenChanges:
    """Detects changes of tokens' permissions in another datacenter, with one local blocking query per token."""

    def __init__(self, datacenter: str, home: Backend, tasks: Tasks) -> None:
        """``datacenter``: where the permissions apply. ``home``: this node's own backend."""
        self._datacenter = datacenter
        self._home = home
        self._tasks = tasks
        self._followed: dict[str, tuple[_Token, asyncio.Task[Any]]] = {}

    @contextmanager
    def listen(self, secret: str, listener: Listener) -> Iterator[None]:
        """Call ``listener`` when the token is first read, and whenever it is deleted or its permissions change."""
        if secret not in self._followed:
            added = _Token()
            self._followed[secret] = added, self._tasks.spawn(self._follow(secret, added))
        token, task = self._followed[secret]
        token.listeners.add(listener)
        try:
            yield
        finally:
            token.listeners.remove(listener)
            if not token.listeners:
                del self._followed[secret]
                task.cancel()

    def version(self, secret: str) -> bytes:
        """Return a value that is equal on two nodes if they know the same permissions of a token.

        It is empty if the token has no listener, or has not been read yet.
        """
        if secret not in self._followed:
            return NOT_READ
        token, _ = self._followed[secret]
        return NOT_READ if token.version == UNREADABLE else token.version

    async def _follow(self, secret: str, token: _Token) -> None:
        params = {"secret_hash": lookup_key(secret), "datacenter": self._datacenter}
        index = 0
        while True:
            try:
                with using_token(""):  # the lookup must keep working after the token is deleted
                    result = await self._home.query(
                        "acl.resolve", params, mode="stale", min_index=index, wait_s=WATCH_WAIT_S if index else 0.0
                    )
            except NodeError:
                token.version = token.version or UNREADABLE
                await asyncio.sleep(RETRY_S)
                continue
            token.update(ABSENT if result.raw is None else version_of(result.decode(Grants)))
            index = max(result.index, 1)
