"""Admission of configuration entries and intentions: what the leader checks before it appends a write to the log.

The state machine must apply everything that an older release has accepted, so newer limits cannot be enforced there.
Every write passes through here, whichever agent or server received it; log replay and restores do not.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from typing import Any

import msgspec

from node.protocol import command_name
from node.server.key_admission import KeyAdmission
from raftstate.chain import INTENTIONS, KINDS, BadEntry, check_entry
from raftstate.chain.checks import body_fields
from raftstate.chain.entry_limits import intention_entry, limit_problem
from raftstate.chain.plan_limits import size_problem
from raftstate.model.wire import to_msgpack
from raftstate.state import commands as c
from raftstate.state import config_entries, intentions
from raftstate.state.refusal import INVALID, Refused
from raftstate.state.store import Store

AdmissibleCommand = c.SetConfigEntry | c.DeleteConfigEntry | c.UpsertIntention | c.Batch
_ENTRY_WRITES = frozenset(kind.tag() for kind in (c.SetConfigEntry, c.DeleteConfigEntry, c.Batch))
_ADMITTED_TAGS = _ENTRY_WRITES | {c.UpsertIntention.tag()}
_decoder = msgspec.msgpack.Decoder(AdmissibleCommand)


def needs_admission(name: str) -> bool:
    """Whether commands of this name must pass :meth:`Admission.admit`."""
    return name in _ADMITTED_TAGS


class Admission:
    """Validates writes on the leader, one at a time."""

    def __init__(self, store: Callable[[], Store]) -> None:
        self._store = store
        self._entry_write_lock = asyncio.Lock()
        self.keys: KeyAdmission | None = None
        """Set once the server has its cluster key, which is before it accepts any write."""

    def lock_for(self, command: msgspec.Raw) -> AbstractAsyncContextManager[Any]:
        """Return the lock to hold from a command's admission until it is applied. Entries are checked against the
        stored ones, so each write must see the one before it."""
        return self._entry_write_lock if command_name(command) in _ENTRY_WRITES else nullcontext()

    async def admit(self, encoded: msgspec.Raw) -> msgspec.Raw:
        """Validate a command, and return what to append to the log. Raises the state machine's ``Refused``."""
        try:
            command: AdmissibleCommand = _decoder.decode(encoded)
        except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError):
            return encoded  # the state machine reports what is malformed
        require_within_limits(self._store(), command)
        admitted = command if self.keys is None else await self.keys.admit(command)
        return encoded if admitted == command else msgspec.Raw(to_msgpack(admitted))


def require_within_limits(store: Store, command: AdmissibleCommand) -> None:
    """Reject a write of entries that are too large, alone or together with the stored ones. Raises ``Refused``."""
    changes = [change.command for change in command.changes] if isinstance(command, c.Batch) else [command]
    for problem in _problems(store, changes):
        if problem:
            raise Refused(INVALID, problem)


def _problems(store: Store, changes: list[Any]) -> Iterator[str]:
    for change in changes:
        if isinstance(change, c.SetConfigEntry):
            yield limit_problem(
                change.kind, change.name, change.entry, config_entries.get(store, change.kind, change.name).value
            )
        elif isinstance(change, c.UpsertIntention) and (change.intention.permissions or change.intention.jwt):
            yield _intention_problem(store, change)
    try:
        entries = dict(_entry_changes(changes))
    except BadEntry:
        return  # the state machine rejects the write
    if any(entry is not None for entry in entries.values()):
        yield size_problem(
            entries,
            config_entries.all_entries(store),
            config_entries.datacenter_of(store),
            config_entries.StoredEntries(store).services,
            store.config_entries.listeners,
        )


def _intention_problem(store: Store, command: c.UpsertIntention) -> str:
    existing = None
    with suppress(Refused):  # the state machine reports a name that it cannot resolve
        existing = intentions.stored_for_pair(store, command)
    name = command.intention.destination_name
    stored = intention_entry(existing) if existing is not None else None
    return limit_problem(INTENTIONS, name, intention_entry(command.intention), stored)


def _entry_changes(changes: list[Any]) -> Iterator[tuple[tuple[str, str], dict[str, Any] | None]]:
    """Yield the entries as they would be stored, None for a deleted one. Raises BadEntry."""
    for change in changes:
        if isinstance(change, c.DeleteConfigEntry):
            yield (change.kind, change.name), None
        elif isinstance(change, c.SetConfigEntry) and change.kind in KINDS and KINDS[change.kind].stored:
            yield (change.kind, change.name), check_entry(change.kind, change.name, body_fields(change.entry))
