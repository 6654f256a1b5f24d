"""Removes private keys that older releases stored in plain text, and records them for ``lictor status``.

A repair is an ordinary check-and-set batch, so all releases apply it identically. Every server may propose it,
because during an upgrade the leader may be an older one.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from itertools import batched

import msgspec

from node.backend.interface import Applied
from node.errors import NodeError
from node.security.tls import fingerprints
from node.server.backend.gateway_keys import GatewayKeys
from proxy.net.jobs import rounds
from raftstate.entries import key_material
from raftstate.entries.kinds.certificates import CERTIFICATE_FIELD, INLINE_CERTIFICATE
from raftstate.model.rows.exposed_key import INTENTION, ExposedKey
from raftstate.model.rows.intention import Intention
from raftstate.replica.watch import Watches
from raftstate.state import commands as c
from raftstate.state import exposed_keys
from raftstate.state.levels import level_of
from raftstate.state.refusal import CONFLICT
from raftstate.state.setting_tables import ConfigEntry
from raftstate.state.store import Store

log = logging.getLogger("lictor.server")

CHECK_INTERVAL_S = 0.25
RETRY_INTERVAL_S = 5.0
_INTENTIONS_PER_YIELD = 200


class KeyRepair:
    """Runs the repairs on one server."""

    def __init__(
        self, store: Callable[[], Store], apply: Callable[[c.Command], Awaitable[Applied]], keys: GatewayKeys
    ) -> None:
        self._store = store
        self._apply = apply
        self._keys = keys
        self._scanned: tuple[int, int] | None = None
        """The store's identity and feature level when its intentions were last found to hold no key."""

    async def run(self, watches: Watches, is_current: Callable[[], bool]) -> None:
        """Run repairs as needed, forever. ``is_current``: whether this server has caught up with a leader."""
        for _ in rounds():
            await watches.until(self._may_need_repair)
            await asyncio.sleep(CHECK_INTERVAL_S)
            if is_current() and not await self.repair():
                await asyncio.sleep(RETRY_INTERVAL_S)

    def _may_need_repair(self) -> bool:
        store = self._store()
        return bool(store.config_entries.sanitized) or self._scanned != (id(store), level_of(store))

    async def repair(self) -> bool:
        """Repair everything once; return whether all of it succeeded."""
        store = self._store()
        rows = [store.config_entries.rows[key] for key in store.config_entries.sanitized]
        results = [await self._write(f"{row.kind} {row.name!r}", *self._entry_changes(row)) for row in rows]
        return await self._repair_intentions(store) and all(results)

    async def _repair_intentions(self, store: Store) -> bool:
        """Repair the intentions. There are many, so they are scanned only after a start, a restore or an upgrade."""
        state = (id(store), level_of(store))
        succeeded = True
        if state == self._scanned:
            return True
        for rows in batched(list(store.intentions.rows.values()), _INTENTIONS_PER_YIELD, strict=False):
            await asyncio.sleep(0)
            if not key_material.may_hold_key({"Intentions": msgspec.to_builtins(rows)}):
                continue
            for row in rows:
                if changes := tuple(_intention_changes(row)):
                    succeeded &= await self._write(f"intention {row.id}", *changes)
        self._scanned = state if succeeded else None
        return succeeded

    def _entry_changes(self, row: ConfigEntry) -> Iterator[c.BatchChange]:
        sealed = key_material.with_secret(
            row.kind, row.entry, lambda key: self._keys.encrypt_if_plain(row.kind, row.name, key)
        )
        entry = key_material.sanitized(row.kind, sealed)
        yield c.BatchChange(c.SetConfigEntry(row.kind, row.name, entry), row.modify_index)
        if key_material.exposes_key(row.kind, row.entry):
            exposed = ExposedKey(row.kind, row.name, _affected_certificates(row))
            yield c.BatchChange(exposed_keys.record_command(exposed, row.modify_index))

    async def _write(self, subject: str, *changes: c.BatchChange) -> bool:
        try:
            refusal = (await self._apply(c.Batch(changes))).refusal
        except NodeError as error:
            log.warning("server: %s is not repaired yet: %s", subject, error)
            return False
        if refusal is None and len(changes) > 1:
            log.warning("server: removed a private key that %s stored unencrypted; replace that key", subject)
        elif refusal is not None and refusal.code != CONFLICT:  # a conflict: another server was faster
            log.warning("server: %s is not repaired yet: %s", subject, refusal.message)
        return refusal is None


def _intention_changes(row: Intention) -> Iterator[c.BatchChange]:
    stored = msgspec.to_builtins(row)
    if (clean := key_material.without_private_keys(stored)) != stored:
        yield c.BatchChange(c.UpsertIntention(msgspec.convert(clean, Intention), resolve=False), row.modify_index)
        yield c.BatchChange(exposed_keys.record_command(ExposedKey(INTENTION, row.id), row.modify_index))


def _affected_certificates(row: ConfigEntry) -> tuple[str, ...]:
    """Return the fingerprints of the entry's certificates whose private keys it exposes."""
    texts = "\n".join(text for _, text in key_material.certificate_fields(row.kind, row.entry))
    keys = set(fingerprints.private_key_fingerprints(texts))
    affected = tuple(
        fingerprint for fingerprint in fingerprints.certificate_fingerprints(texts) if fingerprint in keys
    )
    if not affected and row.kind == INLINE_CERTIFICATE.name:  # the key is elsewhere in the entry, or has a passphrase
        return tuple(fingerprints.certificate_fingerprints(row.entry[CERTIFICATE_FIELD]))[:1]
    return affected
