"""Lists the objects whose behavior an upgrade changes."""

import re
from collections.abc import Iterable

from cli.commands.upgrade.changes import NOTES, RULES
from cli.commands.upgrade.inventory import Inventory
from cli.errors import NoAgent, Rejected, UserFacingError
from node.version import LICTOR_VERSION, PREVIOUS_RELEASE, version_numbers
from raftstate.model.wire import Wire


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
    """Apply the rules, unless the release ``since``, or else that of the oldest agent, is already this one."""
    oldest = min(map(version_numbers, [since] if since else agent_versions))
    is_upgraded = oldest >= version_numbers(LICTOR_VERSION)
    changes: list[Change] = []
    unchecked: dict[str, None] = {}
    if is_upgraded and not since:
        unchecked["all agents are upgraded. If proxies still run an older release, name it with -from VERSION"] = None
    for rule in () if is_upgraded else RULES:
        try:
            changes += (Change(LICTOR_VERSION, *affected) for affected in rule(inventory))
        except NoAgent:
            raise
        except UserFacingError as error:
            unchecked[str(error)] = None
    notes = [] if is_upgraded else list(NOTES)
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
        raise ValueError(f"a version such as {PREVIOUS_RELEASE}, up to {LICTOR_VERSION}")
    return text
