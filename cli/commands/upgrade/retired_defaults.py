"""The defaults that a cluster has turned off or never adopted, and that apply after the upgrade anyway."""

from __future__ import annotations

from collections.abc import Iterator

from cli.commands.upgrade.inventory import Inventory
from cli.commands.upgrade.rules import Affected
from raftstate.model.rows.retired_defaults import RETIRED_DEFAULTS


def retired_defaults(inventory: Inventory) -> Iterator[Affected]:
    """Yield each retired default that is off for nodes of the previous release, with its cost."""
    for name, default in RETIRED_DEFAULTS.items():
        if name not in inventory.recorded_defaults:
            remedy = f"to keep the former behavior, {default.alternative}" if default.alternative else ""
            yield Affected("default", name, f"it is off, and will always apply: {default.cost}", remedy)
