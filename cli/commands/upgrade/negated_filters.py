"""The subsets that select other instances with the new default ``filter-any-element`` of release 0.10.0."""

from __future__ import annotations

from collections.abc import Iterator

from cli.commands.upgrade.inventory import Inventory
from cli.commands.upgrade.rules import Affected
from raftstate.entries.compiler import RESOLVER
from raftstate.model.rows.new_defaults import FILTER_ANY_ELEMENT
from raftstate.model.values.filter import depends_on_any_element


def subsets_with_negated_filters(inventory: Inventory) -> Iterator[Affected]:
    """Yield a resolver for each such subset."""
    for name, entry in inventory.entries(RESOLVER):
        for subset, fields in (entry.get("Subsets") or {}).items():
            if fields.get("Filter") and depends_on_any_element(fields["Filter"]):
                change = (
                    f"the filter of its subset {subset} changes its meaning if you turn on {FILTER_ANY_ELEMENT.name}"
                )
                remedy = 'first rewrite it with a leading not, as in: not Checks.Status == "critical"'
                yield Affected(RESOLVER, name, change, remedy)
