"""The part of a cluster's state that warnings are computed from."""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from raftstate.entries.checks import body_fields, read_entry
from raftstate.entries.kinds import KINDS
from raftstate.entries.kinds.definition import Entry
from raftstate.entries.references import EntryKey
from raftstate.model.values.suggestions import nearest

EntryChanges = Mapping[EntryKey, Entry | None]
"""The entries that a write sets; None deletes one."""


@dataclass(frozen=True)
class ClusterView:
    """The entries and services that a token may read. Warnings never mention any others."""

    entries: Mapping[EntryKey, Entry]
    registered: Collection[str] = ()
    """The names of the services in the catalog."""
    may_read: Callable[[str, str], bool] = lambda kind, name: True
    """Whether the token may read an entry with this kind and name. One that it may not read is absent from
    ``entries`` even if it exists."""
    _parsed: dict[EntryKey, Any] = field(default_factory=dict, init=False, repr=False)

    def with_changes(self, changes: EntryChanges) -> ClusterView:
        """Return the view after a write."""
        merged = {**self.entries, **changes}
        return replace(self, entries={key: entry for key, entry in merged.items() if entry is not None})

    def parsed(self, key: EntryKey) -> Any:
        """Return an entry, decoded into its kind's schema."""
        if key not in self._parsed:
            self._parsed[key] = read_entry(*key, body_fields(self.entries[key]))
        return self._parsed[key]

    def names(self, kind: str) -> list[str]:
        """Return the names of a kind's entries."""
        return [name for entry_kind, name in self.entries if entry_kind == kind]

    def lacks(self, key: EntryKey) -> bool:
        """Whether an entry is known not to exist."""
        return key not in self.entries and self.may_read(*key)

    @cached_property
    def services(self) -> frozenset[str]:
        """The services that are registered, or that an entry such as ``service-defaults`` declares."""
        declaring_kinds = {name for name, kind in KINDS.items() if kind.declares_service}
        return frozenset((*self.registered, *(name for kind, name in self.entries if kind in declaring_kinds)))

    def lacks_service(self, name: str) -> bool:
        """Whether a service is known not to exist."""
        return name not in self.services and self.may_read("service-defaults", name)


def did_you_mean(name: str, known: Iterable[str]) -> str:
    """Return the end of a message that suggests the nearest name; empty if none is close."""
    suggestion = nearest(name, known)
    return f"; did you mean {suggestion!r}?" if suggestion else ""
