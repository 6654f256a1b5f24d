"""Carries a call's port to each target of a discovery chain, and maps dialed numbers to ports. Pure.

A call fails at a target that lacks a port of its name, with two exceptions for the default port: it reaches a target
that has never had ``Ports``, and a router's route reaches its destination's own default port. ``PORT.NAME.virtual``
resolves only for a service's own ports, not for those of its targets.

At an undeclared number on which an instance without ``Ports`` is registered, a call reaches the default port. A
service without instances, whose calls are routed to other services, has the ports of those services. A service that
is itself called ``grpc.api`` takes precedence over the port ``grpc`` of ``api``. At a terminating gateway, an
external service's default port always has the service's protocol.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property

from msgspec.structs import replace

from raftstate.model.proxy.plan import NO_INSTANCES, Node, Plan, ResolverNode, RouterNode, SplitterNode, Target
from raftstate.model.rows.port_table import PortTable
from raftstate.model.rows.ports import WEB_PORT, ServicePort, port_reference
from raftstate.model.values.clusters import service_key


def chain_port(port: str, table: PortTable) -> str:
    """Return the port for which to compile the chain of a service with this table; empty for its full chain.

    Routers and splitters apply to the default port. A name without instances has only its chain to go by.
    """
    return port if table.has_instances and port != table.default else ""


def target_key(target: Target) -> str:
    """Return the `service_key` of a target's service."""
    return service_key(target.service, target.cluster)


@dataclass(frozen=True)
class PortRouting:
    """A plan, with the port tables of the service that is called and of its targets (by `target_key`)."""

    plan: Plan
    own: PortTable
    tables: Mapping[str, PortTable]

    @cached_property
    def table(self) -> PortTable:
        """The ports that the service may be called at. A name without instances also has those of its targets."""
        if self.own.has_instances:
            return self.own
        tables = [self.own, *self.tables.values()]
        unnamed = tuple(number for table in tables for number in table.unnamed)
        retired = tuple(port for table in tables for port in table.retired)
        return PortTable((), unnamed, retired).including(ports for table in tables for ports in table.lists)

    @property
    def default(self) -> str:
        """The port that an on-demand upstream without a port stands for; empty for each instance's own default."""
        return self.own.common_default or self.table.common_default

    @property
    def accepts_any_number(self) -> bool:
        """Whether a number that selects no port reaches the default one. A redirect is as strict as its target."""
        if isinstance(self.plan.nodes.get(self.plan.start), ResolverNode):
            return not self.table.lists
        return not self.own.lists

    def numbers(self) -> dict[int, str]:
        """Return the numbers that select a port, each with its name, or ``""`` for the `default` one."""
        table = self.table
        if not table.lists:
            return {}
        declared = [port for ports in table.lists for port in ports]
        defaults = {self.default}
        if not self.own.lists and isinstance(self.plan.nodes.get(self.plan.start), RouterNode):
            # Routes lead to unrelated services, whose default ports need not have one name.
            defaults = table.names - {port.name for port in declared if not port.default}
        # A retired number is listed only if another target may serve it, or if it would reach the default port.
        lists_all = self.accepts_any_number or len(self.tables) > 1
        retired = [port for port in table.retired if lists_all or WEB_PORT in (port.port, port.virtual_port)]
        names = {WEB_PORT: ""} | _by_number(retired) | dict.fromkeys(table.unnamed, "") | _by_number(declared)
        return {number: "" if name in defaults else name for number, name in names.items()}

    def plan_for(self, port: str) -> Plan:
        """Return the plan in which calls reach only this port.

        A target whose instances all have it as their default stays as it is, so that Envoy can call and serve it.
        """
        if not port or self.plan.error:
            return self.plan
        unrouted = _without_router(self.plan)
        if not self._is_default(port):
            return _with_port(unrouted, unrouted.targets, port)
        named = []
        for id, target in self.plan.targets.items():
            table = self.tables[target_key(target)]
            is_unrelated = id not in unrouted.targets and port not in table.names
            if table.lists and table.common_default != port and not is_unrelated:
                named.append(id)
        return _with_port(self.plan, named, port)

    def default_ports(self, port: str) -> dict[str, str]:
        """Return `SidecarUpstream.default_ports` for the calls to a port."""
        if not port:
            return {}
        unrouted = set(map(target_key, _without_router(self.plan).targets.values()))
        return {
            key: port
            for key, table in self.tables.items()
            if port in table.names or (table.lists and key in unrouted)
        }

    def _is_default(self, port: str) -> bool:
        if self.own.lists or self.own.has_instances:
            return port == self.own.default
        return any(port == table.default for table in self.tables.values())


def _by_number(ports: list[ServicePort]) -> dict[int, str]:
    """Return the names by number. Virtual ports take precedence, and then the first port with a number."""
    numbers = [(port.virtual_port, port.name) for port in ports if port.virtual_port]
    numbers += [(port.port, port.name) for port in ports]
    return dict(reversed(numbers))


def _without_router(plan: Plan) -> Plan:
    """Return the part of a plan that serves the calls which match no route."""
    router = plan.nodes.get(plan.start)
    if not isinstance(router, RouterNode):
        return plan
    start = router.routes[-1].next_node
    first = plan.nodes[start]
    splits = first.splits if isinstance(first, SplitterNode) else ()
    nodes = {start: first} | {split.next_node: plan.nodes[split.next_node] for split in splits}
    resolvers = [node for node in nodes.values() if isinstance(node, ResolverNode)]
    targets = {id: plan.targets[id] for node in resolvers for id in (node.target, *node.failover)}
    return replace(plan, start=start, nodes=nodes, targets=targets)


def _with_port(plan: Plan, target_ids: Iterable[str], port: str) -> Plan:
    """Return a plan in which these targets have only the instances with a port, and call that port."""
    changed = {id: _at_port(plan.targets[id], port) for id in target_ids if not plan.targets[id].port}
    if not changed:
        return plan
    targets = plan.targets | changed
    nodes: dict[str, Node] = dict(plan.nodes)
    for name, node in plan.nodes.items():
        if isinstance(node, ResolverNode):
            failover = tuple(targets[id].id for id in node.failover)
            nodes[name] = replace(node, target=targets[node.target].id, failover=failover)
    return replace(plan, nodes=nodes, targets={target.id: target for target in targets.values()}, default=False)


def _at_port(target: Target, port: str) -> Target:
    """Return the target as the compiler makes it for a port; see `raftstate.model.proxy.plan.target_id`."""
    name = f"{target.subset}.{target.service}" if target.subset else target.service
    id = port_reference(name, port) + target.id.removeprefix(name)
    return replace(target, id=id, port=port, filter=NO_INSTANCES, remote_filter=target.subset_filter)
