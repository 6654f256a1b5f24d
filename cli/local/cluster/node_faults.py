"""Partitions, slow disks and slow links between the nodes of a local cluster."""

import json
import signal
from collections.abc import Callable, Mapping, Sequence

from cli.api.client import Api
from cli.errors import NoAgent, OutcomeUnknown, UsageError
from cli.local.cluster.nodes import LocalNodes
from cli.local.cluster.processes import PAUSED, RUNNING
from cli.local.cluster.slowness import FULL_SPEED, Slowness, incoming_links, read_slowness, write_slowness
from node.host.paths import exists
from node.host.stored_files import json_of, read_stored, read_stored_text
from node.waiting import polls

READY_TIMEOUT_S = 40.0
_HEAL = "Delete it, and run lictor cluster heal"


class FaultInjector(LocalNodes):
    """Partitions the nodes and slows them down. A node that was down or paused gets its faults afterwards."""

    def resume(self, name: str) -> None:
        """Resume a paused process and its children (SIGCONT)."""
        self._signal(name, signal.SIGCONT, RUNNING)
        self.layout.failed_host(name).unlink(missing_ok=True)
        self._restore_partition(name)
        self._restore_slowness(name)

    def _restore_partition(self, name: str) -> None:
        """Update a node that was down or paused."""
        self._cut_calls(name, self._cut_peers(name))
        if pending := read_stored(self.layout.pending_block(name), json_of(tuple[list[str], bool]), _HEAL):
            peers, one_way = pending
            self._block_agent(name, peers, one_way=one_way)

    def partition(self, names: Sequence[str], *, one_way: bool = False, hosts: bool = False) -> None:
        """Cut the connections between these nodes and all others, in both directions.

        With ``one_way`` these nodes drop incoming traffic, but their outgoing traffic is still delivered. With
        ``hosts``, their proxies are cut off too: see `cli.local.cluster.hosts`.
        """
        isolated = set(names)
        others = [name for name in self.names if name not in names]
        if not others:
            raise UsageError("lictor cluster partition: at least one node must stay on the other side")
        for name in self.names:
            if name in isolated or not one_way:
                self.block(name, others if name in isolated else sorted(isolated), one_way=one_way, hosts=hosts)
        self.layout.partition.write_text("\n".join(sorted(isolated)))

    def renew_partition(self) -> None:
        """Apply the current partition to a changed set of nodes. New ones are on the side of the others."""
        before = self.partitioned_nodes()
        isolated = [name for name in before if name in self.names]
        if 0 < len(isolated) < len(self.names):
            self.partition(isolated, hosts=self.has_host_partition())
        elif before:
            self.heal()

    def has_host_partition(self) -> bool:
        """Whether a partition stops calls too."""
        return any(map(self._cut_peers, self.names))

    def partitioned_nodes(self) -> list[str]:
        """Return the nodes that a partition cuts off from the others."""
        return read_stored_text(self.layout.partition, _HEAL).split()

    def heal(self) -> None:
        """Undo every partition."""
        if not (self.config.fault_injection or self.partitioned_nodes()):
            return  # the nodes would reject the request
        for name in self.names:
            self.block(name, [])
        self.layout.partition.unlink(missing_ok=True)

    def block(self, name: str, peers: Sequence[str], *, one_way: bool = False, hosts: bool = False) -> None:
        """Set the peers that a node must ignore. One that is not running gets them when it runs again."""
        self._cut_calls(name, peers if hosts else [])
        self._block_agent(name, peers, one_way=one_way)

    def _cut_peers(self, name: str) -> list[str]:
        return read_stored(self.layout.pending_cut(name), json_of(list[str]), _HEAL) or []

    def _cut_calls(self, name: str, peers: Sequence[str]) -> None:
        """Proxies outlive their agent, so one that is not running must later tell them of a partition's end too."""
        file = self.layout.pending_cut(name)
        if not (peers or exists(file)):
            return
        is_running = self.state(name) == RUNNING
        if is_running:
            self._tell(name, lambda api: api.operator.partition_host(peers))
        if peers or not is_running:
            self.write_file(file, json.dumps(list(peers)))
        else:
            file.unlink()

    def _block_agent(self, name: str, peers: Sequence[str], *, one_way: bool) -> None:
        state = self.state(name)
        if state == RUNNING:
            self._tell(name, lambda api: api.operator.partition(peers, one_way=one_way))
        if state == PAUSED or (peers and self.config.fault_injection):
            self.write_file(self.layout.pending_block(name), json.dumps([list(peers), one_way]))
        else:
            self.layout.pending_block(name).unlink(missing_ok=True)

    def _tell(self, name: str, request: Callable[[Api], None]) -> None:
        """Send an idempotent request to a node. It retries, because a new process responds only once it is ready."""
        for _ in polls(READY_TIMEOUT_S):
            try:
                request(self.api(name, 3.0))
            except (NoAgent, OutcomeUnknown) as error:
                if self.state(name) != RUNNING:
                    raise
                last_error = error
            else:
                return
        raise last_error

    def slow_servers(self) -> dict[str, Slowness]:
        """Return the servers that have a slow disk or slow links."""
        return read_slowness(self.layout.slowness)

    def slow_down(self, changes: Mapping[str, Slowness]) -> None:
        """Set how slow these servers are. That outlasts their restarts. Raises UserFacingError."""
        if others := [name for name in changes if name not in self.servers]:
            raise UsageError(f"{others[0]} is not a server. To delay a service's calls, use: lictor cluster fault")
        if len(self.servers) < 2 and any(item.bits_per_s or item.delay_s for item in changes.values()):
            raise UsageError("this cluster has only one server, so it has no Raft links to slow down")
        slow = {**self.slow_servers(), **changes}
        for name in self.servers:
            if self.state(name) == RUNNING:
                self._send_slowness(name, slow)
        write_slowness(self.layout.slowness, slow)
        if not self.slow_servers() and PAUSED not in map(self.state, self.servers):
            self.layout.slowness.unlink()

    def _restore_slowness(self, name: str) -> None:
        if name in self.servers and exists(self.layout.slowness):
            self._send_slowness(name, self.slow_servers())

    def _send_slowness(self, name: str, slow: Mapping[str, Slowness]) -> None:
        links = incoming_links(name, self.servers, slow)
        self._tell(name, lambda api: api.operator.slow_down(slow.get(name, FULL_SPEED).disk_s, links))
