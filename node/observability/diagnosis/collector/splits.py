"""Follows a plan to the targets of a path's calls. Pure."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import msgspec

from node.observability.diagnosis.instances import InstanceStatus
from node.observability.diagnosis.path import Share
from proxy.message.head import RequestView
from proxy.message.headers import NO_HEADERS
from raftstate.model.proxy.plan import Plan, ResolverNode, RouterNode, Split, SplitterNode, Target
from raftstate.model.rows.peering import ExportedSplit
lazy from proxy.router.routes import as_routed, route_of


@dataclass(frozen=True)
class Leg:
    """One leg of a traffic split. ``targets`` has its primary target, then the failover targets."""

    percent: float
    targets: tuple[Target, ...]
    request: RequestView | None = None
    """The request in question, after the changes of its route and split."""

    def leads_to(self, service: str) -> bool:
        return any(target.service == service for target in self.targets)


def local_splits(exported: Sequence[ExportedSplit]) -> list[Leg]:
    """Return the splits that a peer is given, with their targets in this cluster."""
    total = sum(split.weight for split in exported)
    return [
        Leg(
            100 * split.weight / total,
            tuple(
                Target("", item.service, subset=item.subset, filter=item.filter, only_passing=item.only_passing)
                for item in split.targets
            ),
        )
        for split in exported
        if split.weight
    ]


def splits_of(plan: Plan, destination: str, port: str, request_line: tuple[str, str] | None) -> tuple[list[Leg], str]:
    """Return where the calls go, and the entry that routes them there."""
    if plan.error or not plan.nodes:
        return [Leg(100.0, (Target("", destination, port=port or msgspec.UNSET),))], ""
    request = (
        RequestView(request_line[0].encode(), request_line[1].encode(), NO_HEADERS)
        if request_line is not None
        else None
    )
    route = route_of(plan, request)
    name = route.next_node if route is not None else plan.start
    node = plan.nodes[name]
    routed_by = "router" if isinstance(plan.nodes[plan.start], RouterNode) else "resolver"
    resolvers: list[tuple[float, object, Split | None]]
    if isinstance(node, SplitterNode):
        resolvers = [(split.weight, plan.nodes[split.next_node], split) for split in node.splits if split.weight]
        routed_by = "router" if routed_by == "router" else "splitter"
    else:
        resolvers = [(100.0, node, None)]
    splits = [
        Leg(
            percent,
            tuple(plan.targets[id] for id in (item.target, *item.failover)),
            request and as_routed(request, route, split),
        )
        for percent, item, split in resolvers
        if isinstance(item, ResolverNode)
    ]
    return splits, f"service-{routed_by} {destination}"


def all_targets(splits: Sequence[Leg]) -> list[Target]:
    """Return each target once, the failover targets last."""
    primary = [split.targets[0] for split in splits]
    failover = [target for split in splits for target in split.targets[1:]]
    return list(dict.fromkeys(primary + failover))


def share_of(split: Leg, keys: Mapping[Target, frozenset[tuple[str, str]]]) -> Share:
    primary = split.targets[0]
    by_target = tuple(keys.get(target, frozenset()) for target in split.targets)
    failover = by_target if len(by_target) > 1 else ()
    return Share(split.percent, primary.description, frozenset().union(*by_target), primary.subset, failover)


def active_targets(
    splits: Iterable[Leg], callees: Iterable[InstanceStatus], keys: Mapping[Target, frozenset[tuple[str, str]]]
) -> list[Target]:
    """Return each split's first target with a usable instance, or all of its targets if none has one."""
    usable = {callee.key for callee in callees if callee.is_usable}
    active: list[Target] = []
    for split in splits:
        serving = [target for target in split.targets if usable.intersection(keys.get(target, ()))]
        active += serving[:1] or split.targets
    return active
