"""The one rule for the case of names: two *spellings* are the same name if they have the same key."""

from collections.abc import Callable, Iterable

name_key: Callable[[str], str] = str.lower
"""Returns what all spellings of a service's or node's name have in common. Source: Consul's state indexes.

A Python function would slow the scans of all services.
"""
ANY_CASE_KINDS = frozenset({"service-defaults", "service-router", "service-splitter", "service-resolver"})
"""The kinds of entry that apply to every spelling of a service.

The other kinds grant access or certificates to the identity that they name, or are not named after a service.
"""


class Spellings:
    """The spellings under which names are stored."""

    def __init__(self, names: Iterable[str] = ()) -> None:
        self._names: dict[str, set[str]] = {}
        for name in names:
            self.add(name)

    def add(self, name: str) -> None:
        """Add a stored name."""
        self._names.setdefault(name_key(name), set()).add(name)

    def remove(self, name: str) -> None:
        """Remove a name that is no longer stored."""
        key = name_key(name)
        self._names[key].remove(name)
        if not self._names[key]:
            del self._names[key]

    def of(self, name: str) -> tuple[str, ...]:
        """Return the stored spellings of a name in order; if there is none, the name itself."""
        names = self._names.get(name_key(name), (name,))
        return tuple(names) if len(names) == 1 else tuple(sorted(names))

    def others(self, name: str) -> list[str]:
        """Return the stored spellings of a name, except for that one."""
        return [other for other in self.of(name) if other != name]

    def find(self, name: str) -> str:
        """Return the one spelling that a name refers to: itself, unless only others are stored."""
        names = self.of(name)
        return name if name in names else names[0]
