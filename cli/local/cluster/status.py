"""The status of a local cluster's nodes: who leads, who votes, and who is cut off."""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from cli.api.local_nodes import is_listening
from cli.errors import CliError, Rejected, UsageError, UserFacingError
from cli.local.cluster.members import stored_peers
from cli.local.cluster.node_faults import FaultInjector
from cli.local.cluster.processes import DEAD, RUNNING
from node.api.client.liveness import pending_step
from node.observability.liveness.verdict import servers_down

PROBE_WAIT_S = 0.8
LEADER = "leader"
FOLLOWER = "follower"
UNMANAGED = "unmanaged"
"""The state of a voter whose process is unknown."""


@dataclass(frozen=True)
class NodeStatus:
    """The status of one node."""

    name: str
    role: str
    state: str
    pid: int = 0
    raft: str = "-"
    """``leader``, ``follower``, ``candidate``; ``-`` for a client or when it does not respond."""
    term: int = 0
    applied: int = 0
    """The index of the last log entry that the node applied."""
    http: str = ""
    leader: str = ""
    """The RPC address of the leader, according to this node."""
    error: str = ""
    """Why the node did not report its Raft state, such as an ACL denial."""
    denied: bool = False
    """Whether ``error`` is an ACL denial."""
    cut_off: bool = False
    """Whether a partition separates it from most of the servers."""


def leader_among(statuses: Sequence[NodeStatus]) -> NodeStatus | None:
    """Return the leader. If several nodes claim to lead, the latest term wins."""
    votes = Counter(item.leader for item in statuses if item.leader)
    leaders = [item for item in statuses if item.raft == LEADER]
    return max(leaders, key=lambda item: (item.term, votes[item.leader]), default=None)


class ClusterStatus(FaultInjector):
    """Asks the nodes for their roles, and finds them by name or role."""

    def is_role(self, word: str) -> bool:
        """Whether a word selects a server by its role in Raft, and not a node, a service or a workload by name."""
        names = [*self.names, *(name for item in self.layout.workloads for name in (item.name, item.service))]
        if word == FOLLOWER:
            return not any(name.startswith(word) for name in names)
        return word == LEADER and word not in names

    def find(self, query: str) -> str:
        """Resolve the name of a node or workload, a unique prefix of one, ``leader`` or ``follower``."""
        names = [*self.names, *(workload.name for workload in self.layout.workloads)]
        if query in names:
            return query
        if query == LEADER:
            leader = self.leader()
            if not leader:
                raise CliError(f"the cluster has no leader at the moment. {self.layout.advice_to_look}")
            return leader
        if query == FOLLOWER and self.is_role(query):
            return self.follower()
        return complete_name(query, names)

    def find_all(self, words: Iterable[str]) -> list[str]:
        """Like :meth:`find`, but the name of a service stands for all its instances."""
        workloads = self.layout.workloads
        names = []
        for word in words:
            instances = [workload.name for workload in workloads if workload.service == word]
            names += instances if instances and word not in self.names else [self.find(word)]
        return list(dict.fromkeys(names))

    def connected_nodes(self) -> list[str]:
        """Return the running nodes that can reach a majority of the servers, servers first."""
        running = {name for name in self.names if self.state(name) == RUNNING}
        isolated = set(self.partitioned_nodes())
        for side in (running - isolated, running & isolated):
            if 2 * len(side.intersection(self.servers)) > len(self.servers):
                return sorted(side, key=lambda name: (name not in self.servers, name))
        return []

    def missing_servers(self) -> list[str]:
        """If there is no quorum, return the servers that are not running; otherwise return an empty list."""
        missing = [name for name in self.servers if self.state(name) != RUNNING]
        return missing if len(missing) * 2 >= len(self.servers) else []

    def lost_quorum(self) -> str:
        """Return which faults keep the servers from having a quorum; empty if none do."""
        running = {name for name in self.servers if self.state(name) == RUNNING}
        isolated = set(self.partitioned_nodes())
        voters = self.voters(sorted(running - isolated))
        running |= {name for name, address in voters.items() if name not in self.names and is_listening(address)}
        missing = sorted(voters.keys() - running)
        if 2 * len(missing) >= len(voters):
            return servers_down(missing, len(voters))
        if any(2 * len(side & voters.keys()) > len(voters) for side in (running - isolated, running & isolated)):
            return ""
        return "neither side of the partition has a majority of the servers"

    def voters(self, asked: Iterable[str]) -> dict[str, str]:
        """Return the address of each server that counts for the quorum, according to the first that responds.

        One that has left or was removed is still in the file, and one that has joined need not be.
        """
        known = {self.config.nodes[name].rpc_endpoint: name for name in self.servers}
        for server in asked:
            with suppress(UserFacingError):
                addresses = self.api(server, 0.0).raft.voters().fetch()
                if not known.keys() >= set(addresses):
                    known = {address: name for name, address in stored_peers(self.config).items()} | known
                if addresses:
                    return {known.get(address, address): address for address in addresses}
        return {name: self.config.nodes[name].rpc_endpoint for name in self.servers}

    def peers(self) -> dict[str, str]:
        """Return the address of each Raft peer; empty if no server has data.

        The leader is asked first, because the lists on the servers' disks lag behind a change.
        """
        for server in filter(self.claims_to_lead, self.servers):
            with suppress(UserFacingError):
                rows = self.api(server, 0.0).raft.configuration({"stale": ""}).fetch()["Servers"]
                return {row["Node"]: row["Address"] for row in rows}
        return stored_peers(self.config)

    def unmanaged_voters(self) -> list[NodeStatus]:
        """Return the voters that are not among the nodes, such as a server that was started from another file."""
        voters = self.voters(name for name in self.servers if self.state(name) == RUNNING)
        return [NodeStatus(name, "server", UNMANAGED, http="-") for name in voters if name not in self.names]

    def leader(self) -> str:
        """Return the leader's name, or ""."""
        leader = leader_among(self.status(asks_clients=False))
        return leader.name if leader else ""

    def follower(self, besides: Collection[str] = ()) -> str:
        """Return a running server that does not lead, preferably one that is not cut off. Raises UserFacingError."""
        leader = self.leader()
        running = [name for name in (*self.connected_nodes(), *self.servers) if self.state(name) == RUNNING]
        for name in running:
            if name in self.servers and name != leader and name not in besides:
                return name
        raise CliError(f"the cluster has no running follower. {self.layout.advice_to_look}")

    def claims_to_lead(self, name: str) -> bool:
        """Whether a server takes itself for the leader. Unlike `status`, this is quick during an election."""
        try:
            address = self.api(name, 0.0).raft.leader().fetch() if self.state(name) == RUNNING else ""
        except UserFacingError:
            return False
        return address == self.config.nodes[name].rpc_endpoint

    def status(self, *, asks_clients: bool = True, among: Sequence[str] = ()) -> list[NodeStatus]:
        """Return the status of these nodes, or of all. A client agent that is cut off takes seconds to respond."""
        self._adopt_agents()
        with ThreadPoolExecutor(max_workers=16) as pool:
            return list(pool.map(partial(self._status, asks_clients=asks_clients), among or self.names))

    def _status(self, name: str, *, asks_clients: bool) -> NodeStatus:
        node = self.config.nodes[name]
        process = self.process(name)
        state = process.state() if process else DEAD
        pid = process.pid if process and state != DEAD else 0
        raft: dict[str, str] = {}
        leader = ""
        error = ""
        denied = False
        if state == RUNNING and (node.is_server or asks_clients):
            api = self.api(name, PROBE_WAIT_S)
            try:
                leader = api.raft.leader().fetch()  # needs no token
                raft = api.agent.info().fetch()["Stats"].get("raft") or {}
            except UserFacingError as failure:
                error = str(failure)
                denied = isinstance(failure, Rejected) and failure.status == 403
        role = str(raft.get("state", "")).lower()
        if not role and leader:
            role = "leader" if leader == node.rpc_endpoint else "follower"
        return NodeStatus(
            name=name,
            role=node.role,
            state=state,
            pid=pid,
            raft=role if node.is_server and role else "-",
            term=int(raft.get("term", 0)),
            applied=int(raft.get("applied_index", 0)),
            http=self.http_addr(name),
            leader=leader,
            error=error,
            denied=denied,
            cut_off=self._is_cut_off(name),
        )

    def _is_cut_off(self, name: str) -> bool:
        isolated = self.partitioned_nodes()
        own_side = [server for server in self.servers if (server in isolated) == (name in isolated)]
        return 2 * len(own_side) <= len(self.servers)

    def pending_step(self, name: str) -> str:
        """Return why a node is not ready; empty if it is."""
        try:
            return pending_step(self.api(name, 0.0))
        except UserFacingError as error:
            return str(error)

    def has_leader(self, name: str) -> bool:
        """Whether a node responds, and knows the leader."""
        api = self.api(name, 0.0)
        try:
            if not api.raft.leader().fetch():
                return False
            # That was a server's view. A client agent learns of the leader with its next heartbeat.
            return api.agent.info().send().headers.get("X-Lictor-Known-Leader") != "false"
        except Rejected:
            return True  # ACLs are enabled: the node is up and checks tokens
        except UserFacingError:
            return False


def complete_name(query: str, names: Sequence[str]) -> str:
    """Resolve one of the names, or a unique prefix of one. Raises :class:`UsageError`."""
    matches = [query] if query in names else [name for name in names if name.startswith(query)]
    if len(matches) == 1:
        return matches[0]
    candidates = ", ".join(matches or names)
    raise UsageError(
        f"{query!r} {'could be' if matches else 'is not a node of this cluster, which has'} {candidates}"
    )
