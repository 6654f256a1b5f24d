"""Handles the secrets in gateway certificate entries.

A server encrypts each secret before it reaches the log. A later write that omits a secret keeps the stored value.
"""

from typing import Any

import msgspec

from node.backend.protocol.declarations import call_operator
from node.backend.protocol.operator_rpcs import SealKey
from node.errors import BadRequest
from raftstate.entries.key_material import SECRET_FIELDS, field_of, sanitized, with_field, without_secrets
from raftstate.entries.kinds.acme_certificate import ACME_CERTIFICATE
from raftstate.entries.kinds.certificates import INLINE_CERTIFICATE
from raftstate.entries.kinds.certificates import KEY_FIELD as FIELD
from raftstate.state.commands import Batch, SetConfigEntry
lazy from node.backend.interface import Reads


async def with_sealed_keys(backend: Reads, command: Any) -> Any:
    """Return the command with each certificate's key encrypted. An omitted key keeps its stored value."""
    if isinstance(command, Batch):
        changes = [
            msgspec.structs.replace(change, command=await with_sealed_keys(backend, change.command))
            for change in command.changes
        ]
        return msgspec.structs.replace(command, changes=tuple(changes))
    if isinstance(command, SetConfigEntry) and command.kind == ACME_CERTIFICATE.name:
        return await _with_sealed_secrets(backend, command)
    if not isinstance(command, SetConfigEntry) or command.kind != INLINE_CERTIFICATE.name:
        return command
    key = str(command.entry.get(FIELD) or "")
    if not key:
        stored = (await backend.query("config.get", {"kind": command.kind, "name": command.name})).value
        key = str((stored or {}).get(FIELD) or "")
        if not key:
            raise BadRequest(f"{command.kind} {command.name!r}: {FIELD} must not be empty: no key is stored yet")
    key = await call_operator(backend, SealKey(command.name, str(command.entry.get("Certificate", "")), key))
    return msgspec.structs.replace(command, entry={**command.entry, FIELD: key})


async def _with_sealed_secrets(backend: Reads, command: SetConfigEntry) -> SetConfigEntry:
    entry = command.entry
    for path in SECRET_FIELDS[command.kind]:
        key = field_of(entry, path)
        if key is None:
            continue
        if not key:
            stored = (await backend.query("config.get", {"kind": command.kind, "name": command.name})).value
            if not (key := field_of(stored or {}, path)):
                raise BadRequest(f"{command.kind} {command.name!r}: {path} must not be empty: none is stored yet")
        entry = with_field(entry, path, await call_operator(backend, SealKey(command.name, key=key, account=True)))
    return msgspec.structs.replace(command, entry=entry)


async def changed_secrets(backend: Reads, command: Any) -> list[str]:
    """Return the paths of the secrets that a command would change. Equal secrets have equal ciphertexts."""
    if not isinstance(command, SetConfigEntry) or command.kind not in SECRET_FIELDS:
        return []
    entry = (await with_sealed_keys(backend, command)).entry
    stored = (await backend.query("config.get", {"kind": command.kind, "name": command.name})).value or {}
    return [
        path for path in SECRET_FIELDS[command.kind] if field_of(entry, path) not in (None, field_of(stored, path))
    ]


def without_key(entry: dict[str, Any]) -> dict[str, Any]:
    """Return an entry as the API shows it.

    Its secret fields are removed, and so is any private key that an older server left in it.
    """
    kind = entry.get("Kind", INLINE_CERTIFICATE.name)
    return without_secrets(kind, sanitized(kind, entry))
