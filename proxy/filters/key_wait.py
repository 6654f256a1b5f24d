"""Pauses a request until the keys of its JWT's provider have been fetched again."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from proxy.authz.key_refresh import KeyWait
from proxy.http.pipeline import Pause
from proxy.message.local_reply import LocalReply

WAIT_S = 7.0
"""Maximum wait. It allows for the agent's rate limit, which may delay a fetch by 5 s."""

Retry = Callable[[], LocalReply | Pause | None]


def pause_for_keys(wait: KeyWait, retry: Retry) -> Pause:
    """Return a pause whose outcome is that of ``retry``, which verifies the JWT again."""
    return Pause(_after_refresh(wait, retry))


async def _after_refresh(wait: KeyWait, retry: Retry) -> LocalReply | None:
    changed, completed = asyncio.Event(), False
    wait.subscribe(changed.set)
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(WAIT_S):
                while not wait.is_done:
                    await changed.wait()
                    changed.clear()
        completed = True
    finally:
        wait.unsubscribe(completed=completed)
    verdict = retry()
    return await verdict.outcome if isinstance(verdict, Pause) else verdict
