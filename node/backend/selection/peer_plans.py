"""Completes an upstream's plan with what its peers export: each service's protocol, splits and subsets."""

from collections.abc import Mapping
from functools import partial

from msgspec.structs import replace

from node.backend.state_reads.live_views import View, ViewSet
from raftstate.model.proxy.plan import (
    HTTP_PROTOCOLS,
    NO_INSTANCES,
    PEER_HTTP2,
    PROTOCOLS,
    Node,
    Plan,
    ResolverNode,
    Split,
    SplitterNode,
    Target,
    target_id,
)
from raftstate.model.rows.peering import ExportedService
from raftstate.model.values.clusters import peer_of
from raftstate.model.values.listener_name import is_listener
from raftstate.model.values.name_case import name_key

Exports = Mapping[str, ExportedService]
"""By the ID of a target in a peer."""
Share = tuple[float, list[Target]]
"""A percentage of the calls, and its target followed by the failover targets."""


class PeerPlan:
    """Watches the exports of the peers that a plan routes to."""

    def __init__(self, view_set: ViewSet) -> None:
        self._view_set = view_set
        self._views: dict[str, View] = {}
        self._plan: Plan | None = None
        self._targets: list[Target] = []
        self._completed: tuple[Exports, Plan] | None = None

    def complete(self, plan: Plan, *, allow_unknown: bool) -> Plan | None:
        """Return the plan with the exports applied; None while they are not known."""
        if plan is not self._plan:
            self._plan = plan
            self._completed = None
            self._targets = [target for target in plan.targets.values() if target.cluster and peer_of(target.cluster)]
            self._watch({target.cluster for target in self._targets})
        if not (allow_unknown or all(view.is_loaded for view in self._views.values())):
            return None
        exports = {
            target.id: export
            for target in self._targets
            if (export := exports_by_name(self._views[target.cluster]).get(name_key(target.service))) is not None
        }
        if self._completed is None or self._completed[0] != exports:
            self._completed = exports, with_exports(plan, exports)
        return self._completed[1]

    def close(self) -> None:
        """Release all views."""
        self._plan = None
        self._watch(set())

    def _watch(self, clusters: set[str]) -> None:
        for cluster in self._views.keys() - clusters:
            self._view_set.release(self._views.pop(cluster))
        for cluster in clusters - self._views.keys():
            self._views[cluster] = self._view_set.acquire("peering.exports", cluster=cluster)


def exports_by_name(view: View) -> dict[str, ExportedService]:
    """Return the services in a view of a peer's exports, by name in lower case."""
    rows = partial(view.typed, tuple[ExportedService, ...])
    return view.memo("by name", lambda: {name_key(item.name): item for row in rows() for item in row})


def with_exports(plan: Plan, exports: Exports) -> Plan:
    """Return a plan with the protocols and the routing that its targets in peers are exported with. Pure."""
    if not exports:
        return plan
    plan = _with_port_protocols(_with_protocols(plan, exports), exports)
    return _with_splits(plan, exports) if any(export.splits for export in exports.values()) else plan


def _with_protocols(plan: Plan, exports: Exports) -> Plan:
    """Use the exported protocols where this cluster's entries set none."""
    protocols = {id: export.protocol for id, export in exports.items() if export.protocol in HTTP_PROTOCOLS}
    if is_listener(plan.service):
        unset = (plan.targets[id] for id in protocols if protocols[id] != "http" and not plan.targets[id].protocol)
        return replace(plan, targets=plan.targets | {item.id: replace(item, protocol=PEER_HTTP2) for item in unset})
    if plan.protocol or protocols.keys() != plan.targets.keys():
        return plan
    # Not ``http``, with which a sidecar accepts only HTTP/1.1, although the peer's sidecar accepts both versions.
    # With the other two, it keeps the version of each request.
    return replace(plan, protocol="grpc" if set(protocols.values()) == {"grpc"} else "http2")


def _with_port_protocols(plan: Plan, exports: Exports) -> Plan:
    """Add the exported protocols of named ports. As in `_with_protocols`, a sidecar accepts both HTTP versions."""
    if is_listener(plan.service) and not plan.http_routes:
        return plan  # a TCP listener
    known = {name: name for name in PROTOCOLS} | ({} if is_listener(plan.service) else {"http": "http2"})
    targets = {
        id: replace(
            plan.targets[id], port_protocols=tuple((port, known[name]) for port, name in pairs if name in known)
        )
        for id, export in exports.items()
        if (pairs := export.port_protocols)
    }
    return replace(plan, targets=plan.targets | targets) if targets else plan


def _shares(target: Target, export: ExportedService | None) -> list[Share]:
    """Return where the calls to a target go, the largest share first."""
    if export is None or not export.splits or (target.port and len(export.splits) > 1):  # no splitter applies to it
        return [(100.0, [target])]
    total = sum(split.weight for split in export.splits)
    shares = []
    for split in sorted(export.splits, key=lambda split: -split.weight):
        targets = [
            replace(
                target,
                id=target_id(item.service, "", item.subset, target.cluster, target.port or ""),
                service=item.service,
                subset=item.subset,
                remote_filter=item.filter,
                only_passing=item.only_passing,
            )
            for item in split.targets
        ]
        nowhere = replace(target, id=f"{target.id}/none", remote_filter=NO_INSTANCES)
        shares.append((100 * split.weight / total, targets or [nowhere]))
    return shares


def _with_splits(plan: Plan, exports: Exports) -> Plan:
    """Replace each target in a peer by those that the peer resolves it to, and its resolver by a splitter."""
    nodes: dict[str, Node] = dict(plan.nodes)
    targets = {id: target for id, target in plan.targets.items() if id not in exports}
    for name, node in plan.nodes.items():
        if not isinstance(node, ResolverNode) or exports.keys().isdisjoint(ids := (node.target, *node.failover)):
            continue
        steps = [_shares(plan.targets[id], exports.get(id)) for id in ids]
        # Only the first target with several shares is split. Those of later ones follow each other as failovers.
        divided = next((step for step in steps if len(step) > 1), steps[0])
        splits = []
        for number, share in enumerate(divided):
            parts = (part for step in steps for part in ([share] if step is divided else step))
            chain = {target.id: target for _, part in parts for target in part}
            targets |= chain
            first, *failover = chain
            splits.append(Split(share[0], f"{name}/{number}" if len(divided) > 1 else name))
            nodes[splits[-1].next_node] = replace(node, target=first, failover=tuple(failover))
        if len(splits) > 1:
            nodes[name] = SplitterNode(tuple(splits))
    for name, node in plan.nodes.items():
        if isinstance(node, SplitterNode):
            nodes[name] = replace(node, splits=tuple(item for split in node.splits for item in _flat(split, nodes)))
    return replace(plan, nodes=nodes, targets=targets)


def _flat(split: Split, nodes: Mapping[str, Node]) -> list[Split]:
    """Return a split as splits whose next nodes are resolvers."""
    if not isinstance(node := nodes.get(split.next_node), SplitterNode):
        return [split]
    return [replace(split, weight=split.weight * item.weight / 100, next_node=item.next_node) for item in node.splits]
