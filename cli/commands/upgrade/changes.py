"""What behaves differently after the upgrade from the previous release. Each release replaces these lists."""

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

NOTES: tuple[str, ...] = (
    "An upgrade to 0.14.0 that is not finalized can no longer be rolled back to 0.13.0.",
    "Commands that narrow access wait for the proxies, and exit with 7 while one is behind.",
    "Revoking one instance of a native application, or behind Consul's proxy, is refused.",
    "Without ACLs, verify_incoming can make xDS require client certificates, or stop the agent.",
    "xDS also requires them if ACLs allow by default and ports.http is closed, or the agent trusts its network.",
    "A repeated lictor import can need -overwrite after a restore, or after the history has expired.",
    "An instance with a port, a sidecar and no check is critical while its application does not listen.",
    "Behind permissions on paths, an application receives an allowed // unless MergeSlashes is set.",
    "intentions simulate -detailed-exitcode fails for a change that it cannot judge, until that is accepted.",
    "intentions learn -apply can need -route or -literal.",
    "The commands and the web UI refuse a new star in the path of a denial.",
)
