"""What behaves differently after the upgrade from the previous release. Each release replaces these lists."""

from __future__ import annotations

from collections.abc import Iterator

from cli.commands.upgrade.inventory import Inventory
from cli.commands.upgrade.rules import Affected, Rule
from raftstate.model.rows.retired_defaults import FILTER_ANY_ELEMENT, RETIRED_DEFAULTS
from raftstate.model.values.filter import negates_in_list


def _negated_filters(inventory: Inventory) -> Iterator[Affected]:
    """Yield the retired default if it is off, and each subset whose filter then changes its meaning."""
    if FILTER_ANY_ELEMENT in inventory.recorded_defaults:
        return
    default = RETIRED_DEFAULTS[FILTER_ANY_ELEMENT]
    remedy = f"to keep the former behavior, {default.alternative}"
    yield Affected("default", default.name, f"it is off, and will always apply: {default.cost}", remedy)
    for service, resolver in inventory.entries("service-resolver"):
        for name, subset in (resolver.get("Subsets") or {}).items():
            expression = (subset or {}).get("Filter")
            if expression and negates_in_list(expression):
                change = f"its subset {name} may select other instances, by the filter: {expression}"
                yield Affected("service-resolver", service, change, remedy)


RULES: tuple[Rule, ...] = (_negated_filters,)

NOTES: tuple[str, ...] = ("An upgrade to 0.14.0 that is not finalized can no longer be rolled back to 0.13.0.",)
