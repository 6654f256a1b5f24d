"""Copies each side's hosts into the other side's catalog. Lictor owns its agents' nodes, and Consul all others."""

import msgspec

from node.api.client.client import ApiClient
from node.api.client.errors import Rejected
from node.migration.clusters import Consul, Lictor
from node.migration.errors import MigrationError
from node.migration.importing.write import write_node
from node.migration.mirror.members import Members, prompt_servers
from node.migration.mirror.nodes import (
    Origin,
    as_shared,
    copy_for_consul,
    copy_for_lictor,
    is_server,
    origin_of,
    parse_node,
    shared_servers,
    without_rejected_services,
)
from raftstate.model.rows.catalog import PASSING, SERF_HEALTH
from raftstate.model.rows.migration import LICTOR_HEALTH, WholeNode, copy_name
from raftstate.state.commands import MirrorNode


class ConsulCatalog:
    """One read of Consul's catalog. Raises UserFacingError."""

    def __init__(self, consul: ApiClient) -> None:
        response = consul.catalog.consul_dump().send()
        self.rows = response.json()
        if response.is_filtered or not self.rows:
            raise MigrationError(
                "ACLs hide a part of Consul's catalog: pass a management token with -from-token-file"
            )
        self.index = int(response.headers.get("X-Consul-Index", 0))
        try:
            self.nodes = {row["Node"]: parse_node(row, consul.own_datacenter) for row in self.rows}
        except msgspec.ValidationError as error:
            raise MigrationError(f"Consul's catalog has an unknown format: {error}") from None

    def names(self, origin: Origin) -> tuple[str, ...]:
        """Return the names of the nodes of one origin."""
        return tuple(name for name, whole in self.nodes.items() if origin_of(whole) is origin)

    def servers(self) -> tuple[str, ...]:
        """Return the names of the servers."""
        return tuple(name for name in self.names(Origin.AGENT) if is_server(self.nodes[name]))

    def clients(self) -> tuple[str, ...]:
        """Return the names of the client agents."""
        return tuple(name for name in self.names(Origin.AGENT) if not is_server(self.nodes[name]))


class CatalogMirror:
    """Runs the rounds of the catalog's mirror."""

    def __init__(self, lictor: Lictor) -> None:
        self._lictor = lictor
        self._copied: dict[str, WholeNode] = {}
        """What this process last wrote to Lictor."""

    def run(
        self, servers: Consul, consul: ApiClient, catalog: ConsulCatalog, ours: dict[str, WholeNode]
    ) -> list[str]:
        """Run one round, and return what could not be copied. ``consul`` gets the writes. Raises UserFacingError."""
        problems = []
        members = Members(prompt_servers(servers.servers, consul))
        shared = shared_servers(ours, catalog.nodes)
        originals = {copy_name(name): as_shared(catalog.nodes[name]) for name in sorted(shared)}
        originals |= {name: whole for name, whole in catalog.nodes.items() if name not in shared}
        # Removals come first, because a renamed node keeps its ID.
        for name in (*sorted(ours.keys() - originals.keys() - shared), *originals):
            theirs = originals.get(name)
            try:
                problems += self.copy_to_lictor(name, ours.get(name), theirs, catalog.index)
                _copy_to_consul(members, consul, theirs.node.node if theirs else name, ours.get(name), theirs)
            except Rejected as error:
                problems.append(f"node {name}: {error}")
        return problems

    def copy_to_lictor(self, name: str, ours: WholeNode | None, theirs: WholeNode | None, index: int) -> list[str]:
        """Copy a node, and return why any of its services were left out."""
        if ours is None or _agent_status(ours):
            self._copied.pop(name, None)
        has_moved_back = _agent_status(theirs) == PASSING and _agent_status(ours) != PASSING
        if _agent_status(ours) and not has_moved_back:
            return []
        if theirs is not None and origin_of(theirs) in (Origin.AGENT, Origin.EXTERNAL):
            copy, problems = without_rejected_services(copy_for_lictor(theirs))
            if self._copied.get(name) != copy and self._lictor.write(MirrorNode(name, copy, index)):
                self._copied[name] = copy
            return problems
        if ours is not None:
            self._lictor.write(MirrorNode(name, None, index))
        return []


def _agent_status(whole: WholeNode | None) -> str:
    return "" if whole is None else whole.status_of(SERF_HEALTH)


def _copy_to_consul(
    members: Members, consul: ApiClient, name: str, ours: WholeNode | None, theirs: WholeNode | None
) -> None:
    desired = copy_for_consul(ours) if ours is not None and _agent_status(ours) else None
    existing = copy_for_consul(theirs) if theirs is not None and origin_of(theirs) is Origin.COPY else None
    if theirs is not None and _agent_status(theirs) and theirs.status_of(LICTOR_HEALTH):
        consul.catalog.deregister(name, check_id=LICTOR_HEALTH)  # the host has moved back
    if desired is None:
        if existing is not None:
            remove_copy(consul, name)
        return
    if existing is None and not (_agent_status(ours) == PASSING and _free_name(members, consul, name, theirs)):
        return
    if existing is None or existing.fields != desired.fields:
        write_node(consul, existing, desired)


def _free_name(members: Members, consul: ApiClient, name: str, theirs: WholeNode | None) -> bool:
    """Remove what remains of a host's Consul agent, one step per round. Return whether the name is free."""
    if theirs is not None and origin_of(theirs) is Origin.EXTERNAL:
        raise Rejected("an external node in Consul has the name of this Lictor host: rename one of them", 409)
    if members.prune({name}):
        return False
    if theirs is not None:
        consul.catalog.deregister(name)
    return theirs is None


def remove_copy(consul: ApiClient, name: str) -> None:
    """Remove the copy of a Lictor host from Consul, unless a Consul agent has taken it over."""
    found = consul.catalog.node(name).fetch()
    if found and not found["Node"]["ID"]:
        node = {"Node": name, "ModifyIndex": found["Node"]["ModifyIndex"]}
        consul.catalog.transact([{"Node": {"Verb": "delete-cas", "Node": node}}])
