"""Decides whether a request whose JWT is signed by an unknown key waits for the keys to be fetched again.

An issuer may sign with a key as soon as it has published it (OpenID Connect Core, section 10.1.1). Anyone can send
a JWT with an unknown key, so the number of waiting requests is limited. If a refresh does not find a key, requests
with that key are rejected immediately for a while.
"""

from collections.abc import Callable, Sequence

from raftstate.model.rows.jwt import SidecarJwtProvider

WAITING_MAX = 256
NEGATIVE_TTL_S, NEGATIVE_CACHE_MAX = 10.0, 1024
"""TTL and size of the negative cache of keys that a refresh did not find."""

UnknownKey = tuple[str, str]
"""(provider name, key ID)"""


class KeyRefreshes:
    """Tracks the key refreshes of all providers."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._versions: dict[str, tuple[int, str]] = {}
        self._absent_until: dict[UnknownKey, float] = {}
        self.listeners: set[Callable[[], None]] = set()
        """One callback for each waiting request. They are called when the providers change."""

    def set_providers(self, providers: Sequence[SidecarJwtProvider]) -> None:
        """Replace the providers."""
        self._versions = {
            provider.name: (provider.refreshes, provider.key_set) for provider in providers if provider.refreshes
        }
        for listener in self.listeners:
            listener()

    def version(self, provider: str) -> tuple[int, str] | None:
        """Return a value that changes with each refresh; None if the provider's keys cannot be refreshed."""
        return self._versions.get(provider)

    def wait_for(self, keys: Sequence[UnknownKey]) -> KeyWait | None:
        """Return a `KeyWait` for a request with these unknown keys; None if it must be rejected immediately."""
        now = self._clock()
        keys_to_await = [key for key in keys if key[0] in self._versions and self._absent_until.get(key, 0.0) <= now]
        return KeyWait(self, keys_to_await) if keys_to_await and len(self.listeners) < WAITING_MAX else None

    def record_wait_ended(self, key: UnknownKey) -> None:
        """Add a key to the negative cache after a wait. The entry has no effect if the refresh has found the key."""
        self._absent_until.pop(key, None)
        self._absent_until[key] = self._clock() + NEGATIVE_TTL_S
        if len(self._absent_until) > NEGATIVE_CACHE_MAX:
            del self._absent_until[next(iter(self._absent_until))]


class KeyWait:
    """One request's wait for a refresh."""

    def __init__(self, refreshes: KeyRefreshes, keys: Sequence[UnknownKey]) -> None:
        self._refreshes = refreshes
        self._versions = {key: refreshes.version(key[0]) for key in keys}
        self._listener: Callable[[], None] | None = None

    @property
    def is_done(self) -> bool:
        """Whether all awaited providers have been refreshed."""
        return all(self._refreshes.version(name) != version for (name, _), version in self._versions.items())

    def subscribe(self, listener: Callable[[], None]) -> None:
        """Call ``listener`` whenever `is_done` may have changed, until `unsubscribe`."""
        self._listener = listener
        self._refreshes.listeners.add(listener)

    def unsubscribe(self, *, completed: bool) -> None:
        """Stop waiting. ``completed`` is false if the client disconnected first."""
        if self._listener is not None:
            self._refreshes.listeners.discard(self._listener)
        for key in self._versions if completed else ():
            self._refreshes.record_wait_ended(key)
