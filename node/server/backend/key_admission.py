"""The admission step that keeps private keys, and certificates that cannot be loaded, out of the log.

Agents have already normalized and sealed what they send, but the leader does not rely on that.
"""

import asyncio
from collections.abc import Callable
from typing import Any

import msgspec
from msgspec.structs import replace

from node.backend.protocol.operator_rpcs import SealKey
from node.errors import BadRequest
from node.security.tls.served_certificates import ca_problem
from node.server.backend.gateway_keys import GatewayKeys
from raftstate.entries import INTENTIONS, KINDS, BadEntry, key_material
from raftstate.entries.checks import body_fields
from raftstate.entries.kinds.certificates import CERTIFICATE_FIELD, INLINE_CERTIFICATE, KEY_FIELD
from raftstate.entries.schema import type_info_of
from raftstate.entries.spelling import normalize_keys
from raftstate.model.values.private_keys import redacted
from raftstate.state import commands as c
from raftstate.state.refusal import INVALID, Refused
from raftstate.state.store import Store

CHANGES_PER_STEP = 100


class KeyAdmission:
    """Seals, removes or rejects the private keys in a write."""

    def __init__(self, store: Callable[[], Store], keys: GatewayKeys) -> None:
        self._store = store
        self._keys = keys

    async def admit(self, command: Any) -> Any:
        """Return the command in a form that is safe for the Raft log. Raises the state machine's ``Refused``."""
        try:
            match command:
                case c.Batch():
                    return await self._admit_batch(command)
                case c.SetConfigEntry():
                    return await self._admit_entry(command)
                case c.SetEntryJwt():
                    _reject_keys(INTENTIONS, command.service, {"JWT": msgspec.to_builtins(command.jwt)})
                    _reject_keys(INTENTIONS, command.service, {"Meta": command.meta or {}})
                case c.UpsertIntention():
                    _reject_keys("intention", command.intention.id, msgspec.to_builtins(command.intention))
        except (BadEntry, BadRequest) as error:
            raise Refused(INVALID, str(error)) from None
        return command

    async def _admit_batch(self, command: c.Batch) -> c.Batch:
        changes = []
        for number, change in enumerate(command.changes, 1):
            changes.append(replace(change, command=await self.admit(change.command)))
            if number % CHANGES_PER_STEP == 0:
                await asyncio.sleep(0)  # not the fair queue, because other writes wait for this one
        return replace(command, changes=tuple(changes))

    async def _admit_entry(self, command: c.SetConfigEntry) -> c.SetConfigEntry:
        kind = command.kind
        name = command.name
        _reject_keys(kind, name, {"Name": name})
        if kind not in KINDS or not KINDS[kind].stored:
            _reject_keys(kind, name, command.entry)
            return command
        submitted = normalize_keys(body_fields(command.entry), type_info_of(KINDS[kind].schema), kind, name)
        entry = key_material.with_normalized_certificates(kind, submitted)
        _reject_keys(kind, name, entry)
        row = self._store().config_entries.rows.get((kind, name))
        stored = self._store().config_entries.readable(row) if row is not None else {}
        if kind == INLINE_CERTIFICATE.name:
            key = str(entry.get(KEY_FIELD) or stored.get(KEY_FIELD, ""))
            entry[KEY_FIELD] = await self._keys.seal(SealKey(name, str(entry.get(CERTIFICATE_FIELD, "")), key))
        else:
            await require_loadable_cas(kind, name, entry, stored)
        entry = key_material.with_secret(kind, entry, lambda secret: self._keys.encrypt_if_plain(kind, name, secret))
        return command if entry == submitted else replace(command, entry=entry)


def _reject_keys(kind: str, name: str, entry: dict[str, Any]) -> None:
    for field, text in key_material.private_key_problems(kind, entry):
        raise BadEntry(kind, redacted(name), field, text)


async def require_loadable_cas(kind: str, name: str, entry: dict[str, Any], stored: dict[str, Any]) -> None:
    """Reject a CA bundle that cannot be loaded, unless the stored entry has it already."""
    unchanged = set(key_material.certificate_fields(kind, stored))
    for field, bundle in key_material.certificate_fields(kind, entry):
        if (field, bundle) not in unchanged and (problem := await asyncio.to_thread(ca_problem, bundle)):
            raise BadEntry(kind, name, field, problem)
