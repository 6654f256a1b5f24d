"""``lictor import -services-back``: publishes this cluster's services in the old Consul datacenter.

Datacenters that still run Consul find them there. Each node is registered as an external node under another name,
because Consul's leader would remove, or mark as failed, a node that has the same name as a departed Consul agent.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

from cli.api.client import Api
from cli.errors import CliError, Rejected
from node.api.client.subject import Read
from node.api.desired_state.plan import Change
from node.api.desired_state.rows import Row
from node.backend.selection.wan_addresses import with_current_defaults
from node.migration.importing.hidden import PROBE_NAME, Presence, Visibility
from node.migration.importing.importer import require_lictor
from node.migration.importing.rows import COPY_META, NODE, Skipped, agent_nodes
from node.migration.importing.write import write_node
from raftstate.model.rows.catalog import NODE_WARNING
lazy from node.api.client.results import Check, NodeRow, ServiceRow

NODE_SUFFIX = "-lictor"
CHECK_PREFIX = "lictor:"
"""The prefix of copied check IDs, so that Consul does not mistake a copied ``serfHealth`` for a check it manages."""
_SERVICE_FIELDS = ("ID", "Service", "Tags", "Address", "Port", "Meta", "TaggedAddresses", "Weights")
"""Without ``Ports``, which Consul before 1.22 rejects: a copy has the default port."""
_CHECK_FIELDS = ("CheckID", "Name", "Status", "ServiceID")
_RESERVED_META = ("consul-", "external-")


def copy_services_back(old: Api, new: Api | None) -> tuple[list[Change], list[Skipped]]:
    """Make the copies in ``old`` match the services of ``new``; with None, remove them all.

    Raises UserFacingError.
    """
    desired = {}
    if new is not None:
        desired = {row.name: row for row in _desired(new)}
        require_lictor(new)  # its host may have been rolled back
    response = old.catalog.nodes().send()
    nodes = response.json()
    is_filtered = response.is_filtered
    copies = [node for node in nodes if COPY_META in (node["Meta"] or {})]
    existing = {row.name: row for row in _existing(old, copies)}
    taken = {node["Node"].lower() for node in nodes if node["Node"] not in existing}
    changes = []
    skipped = []
    probe = (NODE, PROBE_NAME + NODE_SUFFIX)
    if new is None and (is_filtered or not nodes or Visibility(old).presence(probe) is Presence.HIDDEN):
        reason = "copies may remain, because the token cannot read all nodes: use a management token"
        skipped.append(Skipped(NODE, "", reason, failed=True))
    for name in sorted(desired.keys() | existing.keys()):
        before = existing.get(name)
        after = desired.get(name)
        if name.lower() in taken:
            skipped.append(Skipped(NODE, name, "Consul has another node with this name: rename it", failed=True))
        elif before is None or after is None or before.fields != after.fields:
            try:
                if after is None:
                    old.catalog.deregister(name)
                else:
                    write_node(old, before, after)
                changes.append(Change(before, after))
            except Rejected as error:
                skipped.append(Skipped(NODE, name, str(error), failed=True))
    return changes, skipped


def _desired(new: Api) -> Iterable[Row]:
    """Yield the copy of each node that has an agent and a service that can be called without the mesh."""
    nodes: dict[str, NodeRow] = {}
    services: dict[str, list[ServiceRow]] = defaultdict(list)
    checks: dict[str, list[Check]] = defaultdict(list)
    for name in _fetch_whole(new, new.catalog.services()).keys() - {"consul"}:
        for entry in _fetch_whole(new, new.health.service(name)):
            host = entry["Node"]["Node"]
            if not entry["Service"].get("Kind") and agent_nodes(entry["Checks"]):
                nodes[host] = entry["Node"]
                services[host].append(_with_current_tags(entry["Service"]))
                checks[host] += [
                    check | {"CheckID": CHECK_PREFIX + check["CheckID"]}
                    for check in entry["Checks"]
                    if not check["CheckID"].startswith(NODE_WARNING)
                ]
    for name, node in nodes.items():
        meta = {key: value for key, value in (node["Meta"] or {}).items() if not key.startswith(_RESERVED_META)}
        meta |= {"external-node": "true", COPY_META: name}
        yield _row(node | {"Node": name + NODE_SUFFIX, "Meta": meta}, services[name], checks[name])


def _with_current_tags(service: ServiceRow) -> ServiceRow:
    """Correct the outdated tagged addresses that Lictor ignores, because Consul would use them."""
    tagged = service.get("TaggedAddresses") or {}
    return {**service, "TaggedAddresses": dict(with_current_defaults(tagged, service["Address"], service["Port"]))}


def _existing(old: Api, nodes: list[NodeRow]) -> Iterable[Row]:
    checks: dict[str, list[Check]] = defaultdict(list)
    for check in old.health.checks().fetch() if nodes else ():
        checks[check["Node"]].append(check)
    for node in nodes:
        listing = old.catalog.node(node["Node"]).fetch()
        services = (listing["Services"] if listing else None) or {}
        yield _row(node, services.values(), checks[node["Node"]])


def _row(node: NodeRow, services: Iterable[ServiceRow], checks: Iterable[Check]) -> Row:
    """Return a node with only the fields that are copied. Check output is omitted: each change would be a write."""
    fields = _pick(node, ("Address", "TaggedAddresses", "Meta")) | {
        "Services": {service["ID"]: _pick(service, _SERVICE_FIELDS) for service in services},
        "Checks": {check["CheckID"]: _pick(check, _CHECK_FIELDS) for check in checks},
    }
    return Row(NODE, node["Node"], fields)


def _pick(row: Mapping[str, Any], names: Iterable[str]) -> dict[str, Any]:
    return {name: row[name] for name in names if row.get(name)}


def _fetch_whole[T](api: Api, read: Read[T]) -> T:
    """Return an endpoint's JSON. ``complete``: fail if ACLs hide rows, whose copies would then be removed."""
    response = read.send()
    if response.is_filtered:
        raise CliError(f"ACLs hide some services or nodes of {api.address}: use a -token that can read all of them")
    return response.json()
