"""Secrets in gateway certificate entries: a server encrypts them before they reach the log, and later writes that
omit them keep the stored ones."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

from node.errors import BadRequest
from node.verbs import SealKey, ask
from raftstate.chain.key_material import sanitized
from raftstate.chain.kinds.acme_certificate import ACCOUNT_KEY, ACME_CERTIFICATE, EXTERNAL, EXTERNAL_KEY
from raftstate.chain.kinds.certificates import INLINE_CERTIFICATE
from raftstate.chain.kinds.certificates import KEY_FIELD as FIELD
from raftstate.state.commands import Batch, SetConfigEntry

if TYPE_CHECKING:
    from node.backend import Reads


async def with_sealed_keys(backend: Reads, command: Any) -> Any:
    """Return the command with each certificate's key encrypted. An omitted key keeps its stored value."""
    if isinstance(command, Batch):
        changes = [
            msgspec.structs.replace(one, command=await with_sealed_keys(backend, one.command))
            for one in command.changes
        ]
        return msgspec.structs.replace(command, changes=tuple(changes))
    if isinstance(command, SetConfigEntry) and command.kind == ACME_CERTIFICATE.name:
        return await _with_sealed_account(backend, command)
    if not isinstance(command, SetConfigEntry) or command.kind != INLINE_CERTIFICATE.name:
        return command
    key = str(command.entry.get(FIELD) or "")
    if not key:
        stored = (await backend.query("config.get", {"kind": command.kind, "name": command.name})).value
        key = str((stored or {}).get(FIELD) or "")
        if not key:
            raise BadRequest(f"{command.kind} {command.name!r}: {FIELD} must not be empty: no key is stored yet")
    key = await ask(backend, SealKey(command.name, str(command.entry.get("Certificate", "")), key))
    return msgspec.structs.replace(command, entry={**command.entry, FIELD: key})


async def _with_sealed_account(backend: Reads, command: SetConfigEntry) -> SetConfigEntry:
    account = command.entry.get(EXTERNAL)
    if not account:
        return command
    key = str(account.get(EXTERNAL_KEY) or "")
    if not key:
        stored = (await backend.query("config.get", {"kind": command.kind, "name": command.name})).value
        key = str(((stored or {}).get(EXTERNAL) or {}).get(EXTERNAL_KEY) or "")
        if not key:
            raise BadRequest(f"{command.kind} {command.name!r}: {ACCOUNT_KEY} must not be empty: none is stored yet")
    key = await ask(backend, SealKey(command.name, key=key, account=True))
    return msgspec.structs.replace(command, entry={**command.entry, EXTERNAL: {**account, EXTERNAL_KEY: key}})


def without_key(entry: dict[str, Any]) -> dict[str, Any]:
    """Return an entry as the API shows it: without its secret, and without keys that an older server returns."""
    kind = entry.get("Kind", INLINE_CERTIFICATE.name)
    shown = sanitized(kind, entry)
    if kind == INLINE_CERTIFICATE.name:
        shown.pop(FIELD, None)
    elif kind == ACME_CERTIFICATE.name and shown.get(EXTERNAL):
        shown[EXTERNAL] = {name: value for name, value in shown[EXTERNAL].items() if name != EXTERNAL_KEY}
    return shown
