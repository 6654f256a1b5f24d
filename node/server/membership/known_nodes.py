"""The cluster's servers and agents, according to this server's state."""

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from node.backend.protocol.operator_rpcs import AutopilotHealth, AutopilotSettings
from node.backend.selection.server_names import SERVER_SERVICE, node_names
from node.config.settings import Liveness
from node.server.membership.autopilot import DEFAULTS, health, settings_response
from node.version import LICTOR_VERSION
from raftstate.errors import RaftError
from raftstate.model.rows.autopilot import AutopilotConfig
from raftstate.model.rows.catalog import PASSING, SERF_HEALTH, VERSION_META, is_awaited
from raftstate.model.values.address import host_port
from raftstate.raft.membership import Member
from raftstate.replica.replica import Replica
from raftstate.state.machine import StateMachine


def server_names_in(store: Any, members: Iterable[Member]) -> dict[str, str]:
    """Return each server's node name by Raft ID, according to a state store."""
    registered = {}
    for row in store.services.by_name.get(SERVER_SERVICE, {}).values():
        registered[row.node] = host_port(row.address or store.nodes.rows[row.node].address, row.port)
    return node_names(((member.id, member.address) for member in members), registered)


class KnownNodes:
    """The nodes known to one server, with their health from the catalog."""

    def __init__(self, replica: Replica, liveness: Liveness) -> None:
        self._replica = replica
        self._liveness = liveness
        replica.stabilization_s = lambda: self._autopilot().server_stabilization_time_s

    @property
    def store(self) -> Any:
        """The tables of this server's state."""
        machine = self._replica.machine
        assert isinstance(machine, StateMachine)
        return machine.store

    def _autopilot(self) -> AutopilotConfig:
        stored: AutopilotConfig = self.store.autopilot.rows.get("", DEFAULTS)
        return stored

    def autopilot_settings(self) -> AutopilotSettings:
        """Return autopilot's settings as operators see them."""
        return settings_response(self._autopilot(), self._liveness)

    def server_names(self) -> dict[str, str]:
        """Return each server's node name by Raft ID."""
        try:
            return server_names_in(self.store, self._replica.members())
        except RaftError:
            return {}

    def is_alive(self, node: str) -> bool:
        """Return whether a node's agent sends heartbeats."""
        check = self.store.checks.rows.get((node, SERF_HEALTH))
        return check is not None and check.status == PASSING and not is_awaited(check)

    def is_taken(self, name: str) -> bool:
        """Whether a live node has this name, or a renamed server still has it in its certificate."""
        return self.is_alive(name) or self.is_alive(self.server_names().get(name, name))

    def is_server(self, name: str) -> bool:
        """Whether a member of the Raft configuration has this name or ID."""
        return any(name in server for server in self.server_names().items())

    def server_addresses(self) -> tuple[str, ...]:
        """Return the RPC addresses of all servers."""
        return tuple(member.address for member in self._replica.members())

    def version_of(self, name: str) -> str:
        """Return the Lictor version that a server reports; empty if it has not reported one."""
        if name == self.server_names().get(self._replica.id, self._replica.id):
            return LICTOR_VERSION
        node = self.store.nodes.rows.get(name)
        return node.meta.get(VERSION_META, "") if node is not None else ""

    def health(self, stable_since: Mapping[str, str], stalled: Collection[str] = ()) -> AutopilotHealth:
        """Return autopilot's report on the servers. `stable_since`: see `LeaderDuties.stable_since`."""
        return health(
            self._replica.status(),
            self.is_alive,
            stable_since,
            version=self.version_of,
            config=self._autopilot(),
            last_contact_max_s=self._liveness.node_ttl_s,
            names=self.server_names(),
            stalled=stalled,
        )

    def other_servers(self) -> list[tuple[str, str]]:
        """Return names and addresses of the other servers."""
        try:
            members = self._replica.members()
        except RaftError:
            return []
        return [(member.id, member.address) for member in members if member.id != self._replica.id]

    def agents(self) -> list[str]:
        """Return the nodes that run an agent, alive or not."""
        store = self.store
        return [node for node in store.nodes.rows if (node, SERF_HEALTH) in store.checks.rows]
