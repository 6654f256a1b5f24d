"""Finds the key of each sealed secret, and seals those of inactive keys again."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress

from node.backend.interface import Applied
from node.security.ca.key_ring import KeyRing, SealError
from node.security.ca.sealing import seal, unseal
from node.server.backend.token_secrets import TokenSecrets
from raftstate.state.commands import Command, Reseal
from raftstate.state.sealed import SealedValue, sealed_values
from raftstate.state.store import Store

BATCH_VALUES = 200
BATCH_BYTES = 64 * 1024
_VALUES_PER_YIELD = 100


class _Cipher:
    """Seals and opens any field with a single key."""

    def __init__(self, key: bytes) -> None:
        self._ring = KeyRing(key)
        self._secrets = TokenSecrets(self._ring)

    def open(self, value: SealedValue) -> bytes:
        """Raises SealError or ValueError."""
        name = value.field.name(value.id)
        if value.field.is_ca_key:
            return unseal(value.data, self._ring, name)
        return self._secrets.decrypt(name, value.data).encode()

    def seal(self, value: SealedValue, secret: bytes) -> bytes:
        name = value.field.name(value.id)
        return seal(secret, self._ring, name) if value.field.is_ca_key else self._secrets.seal(name, secret.decode())


async def _opened(store: Store, ring: KeyRing) -> AsyncIterator[tuple[SealedValue, str, bytes]]:
    """Yield each ciphertext with its key's ID and its secret, which are empty if no key decrypts it."""
    ciphers = {id: _Cipher(key) for id, key in ring.keys.items()}
    for number, value in enumerate(sealed_values(store)):
        found = "", b""
        for id, cipher in ciphers.items():
            with suppress(SealError, ValueError):
                found = id, cipher.open(value)
                break
        yield value, *found
        if number % _VALUES_PER_YIELD == 0:
            await asyncio.sleep(0)


async def count_by_key(store: Store, ring: KeyRing) -> Counter[str]:
    """Return how many secrets each key has sealed. Those that no key decrypts count under the empty ID."""
    return Counter([id async for _, id, _ in _opened(store, ring)])


async def reseal_all(store: Store, ring: KeyRing, apply: Callable[[Command], Awaitable[Applied]]) -> int:
    """Seal every secret of an inactive key with the active one. Return how many were found. Raises NodeError."""
    active_id = ring.active_id
    cipher = _Cipher(ring.active)
    batch: list[tuple[str, str, bytes, bytes]] = []
    count = 0
    size = 0
    async for value, id, secret in _opened(store, ring):
        if id in ("", active_id):
            continue
        if batch and (len(batch) == BATCH_VALUES or size + 2 * len(value.data) > BATCH_BYTES):
            (await apply(Reseal(tuple(batch)))).unwrap()
            batch = []
            size = 0
        batch.append((value.field.kind, value.id, value.data, cipher.seal(value, secret)))
        count = count + 1
        size = size + 2 * len(value.data)
    if batch:
        (await apply(Reseal(tuple(batch)))).unwrap()
    return count
