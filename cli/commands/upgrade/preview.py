"""Lists the objects whose behavior an upgrade changes, by the rules of each release that it passes."""

from __future__ import annotations

import re
from collections.abc import Iterable

from cli.api.member_versions import version_numbers
from cli.commands.upgrade import (
    changes_0_4,
    changes_0_5,
    changes_0_6,
    changes_0_7,
    changes_0_8,
    changes_0_9,
    changes_0_10,
    changes_0_11,
    changes_0_12,
    changes_0_13,
    changes_0_14,
    changes_0_14_hosts,
)
from cli.commands.upgrade.inventory import Inventory
from cli.errors import NoAgent, Rejected, UserFacingError
from node.version import LICTOR_VERSION
from raftstate.model.wire import Wire

RULES = {
    "0.4.0": changes_0_4.RULES,
    "0.5.0": changes_0_5.RULES,
    "0.6.0": changes_0_6.RULES,
    "0.7.0": changes_0_7.RULES,
    "0.8.0": changes_0_8.RULES,
    "0.9.0": changes_0_9.RULES,
    "0.10.0": changes_0_10.RULES,
    "0.11.0": changes_0_11.RULES,
    "0.12.0": changes_0_12.RULES,
    "0.13.0": changes_0_13.RULES,
    "0.14.0": changes_0_14.RULES + changes_0_14_hosts.RULES,
}
NOTES = {
    "0.6.0": changes_0_6.NOTES,
    "0.7.0": changes_0_7.NOTES,
    "0.8.0": changes_0_8.NOTES,
    "0.9.0": changes_0_9.NOTES,
    "0.10.0": changes_0_10.NOTES,
    "0.11.0": changes_0_11.NOTES,
    "0.12.0": changes_0_12.NOTES,
    "0.13.0": changes_0_13.NOTES,
    "0.14.0": changes_0_14.NOTES + changes_0_14_hosts.NOTES,
}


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
    notes: list[str]
    """Changes that affect scripts and hosts, which the cluster has no record of, and the defaults that it keeps."""


def preview(inventory: Inventory, agent_versions: Iterable[str], since: str = "") -> Preview:
    """Apply the rules of every release after ``since``, or else after that of the oldest agent."""
    oldest = min(map(version_numbers, [since] if since else agent_versions))
    changes: list[Change] = []
    unchecked: dict[str, None] = {}
    if not since and oldest >= max(map(version_numbers, RULES)):
        unchecked["all agents are upgraded. If proxies still run an older release, name it with -from VERSION"] = None
    for version, rules in RULES.items():
        for rule in rules if oldest < version_numbers(version) else ():
            try:
                changes += (Change(version, *affected) for affected in rule(inventory))
            except NoAgent:
                raise
            except UserFacingError as error:
                unchecked[str(error)] = None
    notes = [text for version, texts in NOTES.items() if oldest < version_numbers(version) for text in texts]
    try:
        for item in inventory.undecided_defaults:
            notes.append(f"Unlike in a new cluster, {item.former_behavior}. After the upgrade, {item.remedy}.")
    except Rejected as error:
        unchecked[str(error)] = None
    if inventory.is_filtered:
        unchecked["ACLs hide some objects from this token. Pass one that can read everything"] = None
    return Preview(sorted(dict.fromkeys(changes), key=lambda item: (item.kind, item.name)), list(unchecked), notes)


def release(text: str) -> str:
    """Parse the value of ``-from``. Raises ValueError."""
    if not re.fullmatch(r"v?\d+\.\d+(\.\d+)?", text) or version_numbers(text) > version_numbers(LICTOR_VERSION):
        raise ValueError(f"a version such as 0.4.0, up to {LICTOR_VERSION}")
    return text
