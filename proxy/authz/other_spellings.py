"""Applies the denials of intentions whose services are spelled in another case. Pure.

The catalog ignores case, so a call to ``billing`` reaches ``Billing``. But ACL rules and certificates do not, so
``web`` and ``Web`` may have different owners. An intention therefore restricts every spelling of its services, and
grants access only to its own.
"""

from collections.abc import Iterable, Iterator
from itertools import product

from msgspec.structs import replace

from raftstate.model.rows.intention import ALLOW, DENY, WILDCARD, Intention, with_jwt
from raftstate.model.values.name_case import name_key

Side = tuple[str, str]
"""A service or ``*``, and an instance ID or ``""``."""


def source_of(row: Intention) -> Side:
    """Return an intention's source."""
    return _side(row.source_service, row.source_name)


def destination_of(row: Intention) -> Side:
    """Return an intention's destination."""
    return _side(row.destination_service, row.destination_name)


def _side(service: str, name: str) -> Side:
    return (service, name) if service and name != WILDCARD else (name, "")


def has_capitals(rows: Iterable[Intention]) -> bool:
    """Whether a name in these intentions differs from its key."""
    names = "".join(
        [(row.source_service or row.source_name) + (row.destination_service or row.destination_name) for row in rows]
    )
    return names != name_key(names)


class OtherSpellings:
    """Intentions by the keys of their names."""

    def __init__(self, rows: Iterable[Intention]) -> None:
        self._rows: dict[tuple[str, Side, Side], list[Intention]] = {}
        for row in sorted(rows, key=lambda row: (destination_of(row), source_of(row))):
            self._rows.setdefault(
                (row.source_peer, folded_side(destination_of(row)), folded_side(source_of(row))), []
            ).append(row)

    def restrictions(self, peer: str, source: Side, destination: Side) -> Iterator[Intention]:
        """Yield the intentions in other spellings that deny some or all calls of a pair, in order of precedence.

        An intention is overridden by an earlier one that spells each side as it does, or as the call does.
        """
        exact = set(product((source[0], WILDCARD), (destination[0], WILDCARD)))
        earlier: set[tuple[str, str]] = set()
        for sides in product(_covering(destination), _covering(source)):
            rows = {(source_of(row)[0], destination_of(row)[0]): row for row in self._rows.get((peer, *sides), ())}
            for names, row in rows.items():
                overriding = product((names[0], source[0], WILDCARD), (names[1], destination[0], WILDCARD))
                if names not in exact and not allows_all(row) and earlier.isdisjoint(overriding):
                    yield row
            earlier.update(rows)


def restricted(granted: Intention | None, restrictions: Iterable[Intention]) -> Intention | None:
    """Return what remains of an intention that allows calls. None stands for a default of allow.

    If two have conditions on requests, the first keeps its own, and gains the other's ``deny`` permissions.
    """
    for row in restrictions:
        if row.action == DENY:
            return row
        if granted is None or allows_all(granted):
            granted = row
        elif row.permissions != granted.permissions:
            denials = tuple(item for item in row.permissions if item.action == DENY)
            permissions = denials + granted.permissions if granted.permissions else row.permissions
            granted = with_jwt(replace(granted, action="", permissions=permissions), granted.jwt or row.jwt)
    return granted


def allows_all(row: Intention) -> bool:
    """Whether an intention allows every call, without conditions."""
    return row.action == ALLOW and not row.permissions and row.jwt is None


def folded_side(side: Side) -> Side:
    """Return what all spellings of a side have in common."""
    return name_key(side[0]), side[1]


def _covering(side: Side) -> Iterable[Side]:
    """Return the keys that match a side, the most specific first."""
    return dict.fromkeys((folded_side(side), (name_key(side[0]), ""), (WILDCARD, "")))
