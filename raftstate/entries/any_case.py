"""Finds a service's entries under any spelling of its name, in clusters with the default `NAMES_IGNORE_CASE`."""

from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Any, override

from raftstate.model.values.name_case import ANY_CASE_KINDS, Spellings

EntryKey = tuple[str, str]


class EntrySpellings(Spellings):
    """The spellings under which entries are stored."""

    def record(self, key: EntryKey, *, exists: bool = True) -> None:
        """Record that an entry is stored, or that a stored one was removed."""
        if key[0] not in ANY_CASE_KINDS:
            return
        if exists:
            self.add("/".join(key))
        else:
            self.remove("/".join(key))

    def find_entry(self, key: EntryKey) -> EntryKey:
        """See `Spellings.find`."""
        return key[0], self.find("/".join(key))[len(key[0]) + 1 :]


class AnyCaseEntries(Mapping[EntryKey, Mapping[str, Any]]):
    """A view of entries that do not change, in which a lookup falls back to another spelling."""

    def __init__(self, entries: Mapping[EntryKey, Mapping[str, Any]]) -> None:
        self.exact = entries

    @override
    def __getitem__(self, key: EntryKey) -> Mapping[str, Any]:
        return self.exact[self.stored_key(key)]

    @override
    def __iter__(self) -> Iterator[EntryKey]:
        return iter(self.exact)

    @override
    def __len__(self) -> int:
        return len(self.exact)

    def stored_key(self, key: EntryKey) -> EntryKey:
        """Return the key of the entry that a lookup finds, or the same key if there is none."""
        return key if key in self.exact else self._spellings.find_entry(key)

    @cached_property
    def _spellings(self) -> EntrySpellings:
        spellings = EntrySpellings()
        for key in self.exact:
            spellings.record(key)
        return spellings
