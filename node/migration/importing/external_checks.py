"""Names the checks of external nodes that Consul only stores, but Lictor's agents run. Pure."""

from collections.abc import Iterable, Iterator

from node.api.desired_state.rows import Row
from node.backend.selection.external_checks import EXTERNAL_NODE, EXTERNAL_PROBE, NODE_HEALTH, is_runnable, is_set
from node.migration.importing.rows import NODE

_ADVICE = (
    "Consul keeps the status that was written to such an external check, but Lictor's agents replace it with their "
    'result, unless consul-esm runs. To prevent that, give every agent external_checks = "off" '
    f"(-set=node.external_checks=off), or remove {EXTERNAL_NODE} from the node's metadata in Consul"
)


def external_check_warnings(rows: Iterable[Row]) -> list[str]:
    """Return a line for each such check, and then how to keep them from running."""
    lines = [line for row in rows if row.kind == NODE for line in _checks_that_run(row)]
    return [*lines, _ADVICE] if lines else []


def _checks_that_run(node: Row) -> Iterator[str]:
    meta = node.fields.get("Meta", {})
    if not is_set(meta, EXTERNAL_NODE):
        return
    checks = dict(node.fields.get("Checks", {}))
    if is_set(meta, EXTERNAL_PROBE) and node.fields.get("Address"):
        checks.pop(NODE_HEALTH, None)
        yield f"check {NODE_HEALTH} on {node.name}: Lictor will run this external check, which pings the node"
    for check_id, check in checks.items():
        if is_runnable(check.get("Definition") or {}):
            service = node.fields.get("Services", {}).get(check.get("ServiceID"))
            owner = f" of service {service['Service']}" if service else ""
            yield f"check {check_id}{owner} on {node.name}: Lictor will run this external check"
