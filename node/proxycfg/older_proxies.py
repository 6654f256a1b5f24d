"""Upstreams with targets in other clusters, for proxies that cannot call them. Pure."""

from __future__ import annotations

from msgspec.structs import replace

from raftstate.model.plan import Plan, ResolverNode, Target
from raftstate.model.sidecar import SidecarUpstream


def remote_targets(plan: Plan | None) -> list[Target]:
    """Return a plan's targets in other clusters."""
    return [target for target in plan.targets.values() if target.cluster] if plan is not None else []


def without_remote_endpoints(upstream: SidecarUpstream) -> SidecarUpstream:
    """Adapt an upstream for a proxy that knows only the local trust domain. Its local targets keep working."""
    plan, remote = upstream.plan, remote_targets(upstream.plan)
    if plan is None or not remote:
        return upstream
    resolvers = [node for node in plan.nodes.values() if isinstance(node, ResolverNode)]
    if upstream.listener is None and all(plan.targets[node.target].cluster for node in resolvers):
        text = (
            f"this proxy cannot call {remote[0].description}, because it does not support other clusters; restart it "
            "with this release"
        )
        return replace(upstream, error=text, plan=None, targets={})
    return replace(upstream, targets=upstream.targets | {target.id: () for target in remote})
