"""Follows the sidecars that are registered with the agent, with a blocking query."""

import asyncio
import logging
import threading
import time
from contextlib import suppress
from dataclasses import dataclass

import msgspec

from node.api.client.client import ApiClient
from node.api.client.errors import NoLeader, Rejected
from node.processes.sidecar.errors import SidecarError
from node.processes.sidecar.shared.tokens import TokenSource
from raftstate.backoff import Backoff
from raftstate.model.proxy.local_sidecars import LocalSidecar
from raftstate.user_errors import UserFacingError

log = logging.getLogger("lictor.proxy")

BLOCKING_WAIT_S = 30.0
ATTEMPT_TIMEOUT_S = 5.0
BACKOFF_MIN_S = 0.1
BACKOFF_MAX_S = 2.0
_FILTERED = "ACLs may hide some of the agent's sidecars. Provide a token with service:read on all services"


class _NoListing(SidecarError):
    """The agent cannot list its sidecars, as Consul cannot."""


@dataclass(frozen=True)
class Listing:
    """The agent's sidecars, by instance."""

    sidecars: dict[str, LocalSidecar]
    is_complete: bool
    """False if ACLs may hide some."""
    hash: str


class Registrations:
    """Asks the agent in a thread, which does not keep the process alive."""

    def __init__(self, tokens: TokenSource, wait_s: float) -> None:
        """``wait_s`` is how long the first listing may take."""
        self._tokens = tokens
        self._deadline = time.monotonic() + wait_s
        self._loop = asyncio.get_running_loop()
        self._results: asyncio.Queue[Listing | UserFacingError] = asyncio.Queue()
        self._last: Listing | None = None
        self._warning = ""
        threading.Thread(target=self._follow, name="registrations", daemon=True).start()

    async def next(self) -> Listing:
        """Return the next listing, which may be unchanged. Only the first call can raise UserFacingError."""
        result = await self._results.get()
        if isinstance(result, UserFacingError):
            raise result
        return result

    def _follow(self) -> None:
        backoff = Backoff(BACKOFF_MIN_S, BACKOFF_MAX_S)
        while not self._loop.is_closed():
            try:
                api, listing = self._first_listing()
                self._deliver(listing)
                backoff.reset()
                while not self._loop.is_closed():
                    self._deliver(listing := _list(api, listing.hash))
                    if not listing.is_complete:
                        break  # a better token may have appeared
            except (UserFacingError, OSError, ValueError, RecursionError) as error:
                if self._last is None and (isinstance(error, _NoListing) or time.monotonic() > self._deadline):
                    self._put(error if isinstance(error, UserFacingError) else SidecarError(str(error)))
                    return
                self._warn(f"cannot list the agent's sidecars, and keeps trying: {error}")
                time.sleep(backoff.next_s())

    def _first_listing(self) -> tuple[ApiClient, Listing]:
        """Return the client that sees the most sidecars, and what it sees. Raises UserFacingError."""
        partial: list[tuple[ApiClient, Listing]] = []
        errors: list[UserFacingError] = []
        for api in self._tokens.for_listing():
            try:
                listing = _list(api)
            except (Rejected, NoLeader) as error:  # without servers, the agent knows only the tokens of sidecars
                errors.append(error)
                continue
            if listing.is_complete:
                return api, listing
            partial.append((api, listing))
        if errors and not any(listing.sidecars for _, listing in partial):
            raise errors[0]
        return max(partial, key=lambda result: len(result[1].sidecars))

    def _deliver(self, listing: Listing) -> None:
        self._warn("" if listing.is_complete else _FILTERED)
        self._last = listing
        self._put(listing)

    def _put(self, result: Listing | UserFacingError) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._results.put_nowait, result)

    def _warn(self, text: str) -> None:
        if text and text != self._warning:
            log.warning("%s", text)
        self._warning = text


def _list(api: ApiClient, known_hash: str = "") -> Listing:
    """Return the sidecars; with ``known_hash``, once they have changed or the wait is over."""
    params = {"hash": known_hash, "wait": f"{BLOCKING_WAIT_S:g}s"} if known_hash else {}
    read = api.copy_with(wait_s=ATTEMPT_TIMEOUT_S).agent.sidecars()
    response = read.send(params, accepted=(404,), takes_s=BLOCKING_WAIT_S if known_hash else 0.0)
    if response.status == 404:
        raise _NoListing("this agent cannot list its sidecars: use a Lictor agent, or run separate sidecars")
    rows = msgspec.json.decode(response.body, type=list[LocalSidecar])
    content_hash = response.headers.get("X-Consul-ContentHash", "")
    return Listing({row.instance: row for row in rows}, not response.is_filtered, content_hash)
