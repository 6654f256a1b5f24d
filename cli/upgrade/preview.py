"""Lists the objects whose behavior an upgrade changes, by the rules of each release that it passes."""

from __future__ import annotations

import re
from collections.abc import Iterable

from cli.errors import CliError, NoAgent
from cli.upgrade import changes_0_4, changes_0_5
from cli.upgrade.inventory import Inventory
from raftstate.model.wire import Wire

RULES = {"0.4.0": changes_0_4.RULES, "0.5.0": changes_0_5.RULES}


class Change(Wire, frozen=True):
    """An affected object, and the release that changes it."""

    release: str
    kind: str
    name: str
    change: str
    remedy: str


class Preview(Wire, frozen=True):
    """What an upgrade changes."""

    changes: list[Change]
    unchecked: list[str]
    """Why the list may be incomplete."""


def preview(inventory: Inventory, versions: Iterable[str]) -> Preview:
    """Apply the rules of every release that one of the versions, those of the cluster's agents, does not include."""
    oldest = min(map(_numbers, versions))
    changes: list[Change] = []
    unchecked: dict[str, None] = {}
    for release, rules in RULES.items():
        for rule in rules if oldest < _numbers(release) else ():
            try:
                changes += (Change(release, *affected) for affected in rule(inventory))
            except NoAgent:
                raise
            except CliError as error:
                unchecked[str(error)] = None
    if inventory.is_filtered:
        unchecked["ACLs hide some objects from this token. Pass one that can read everything"] = None
    return Preview(sorted(dict.fromkeys(changes), key=lambda item: (item.kind, item.name)), list(unchecked))


def _numbers(version: str) -> tuple[int, ...]:
    """Return the numbers of a version; those of the first one for a range, and none if it is unknown."""
    return tuple(map(int, re.findall(r"\d+", version)[:3]))
