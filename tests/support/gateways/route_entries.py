"""The services that a gateway's routes name."""

from raftstate.model.proxy.plan import Plan, ResolverNode, SplitterNode


def services(plan: Plan, node: str) -> dict[str, float]:
    """Return the services to which a node leads, with their shares."""
    found = plan.nodes[node]
    if isinstance(found, ResolverNode):
        return {plan.targets[found.target].service: 100.0}
    assert isinstance(found, SplitterNode)
    return {name: split.weight for split in found.splits for name in services(plan, split.next_node)}
