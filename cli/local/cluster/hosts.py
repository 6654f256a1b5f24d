"""Faults of whole hosts. In a local cluster, a *host* is a node with the sidecars, gateways and apps on it."""

import json
from collections.abc import Iterator, Sequence
from typing import NamedTuple, override

from cli.errors import CliError, UserFacingError
from cli.local.cluster.node_faults import READY_TIMEOUT_S
from cli.local.cluster.ports import listeners
from cli.local.cluster.processes import DEAD, PAUSED, RUNNING
from cli.local.cluster.supervisor import Supervisor
from cli.local.cluster.workloads import PROXY, Workload
from cli.terminal.output import one_line
from node.host.stored_files import json_of, read_stored
from node.waiting import polls
from proxy.net.proc import process_state
lazy from node.api.client.results import AgentServiceRow, PartitionedProxy

_POLL_S = 0.02
_API_WAIT_S = 3.0


class UserService(NamedTuple):
    """A registration that the user has added to a node, or a declared sidecar that the user runs."""

    id: str
    is_proxy: bool
    pid: int
    """The process that listens on its port; 0 if there is none."""

    @override
    def __str__(self) -> str:
        return f"{one_line(self.id)} (pid {self.pid})" if self.pid else one_line(self.id)


class Host:
    """One node, and what runs on it."""

    def __init__(self, cluster: Supervisor, name: str) -> None:
        """``name`` is that of the node, or of a workload on it."""
        self.cluster = cluster
        self.node = next((item.node for item in cluster.layout.workloads if item.name == name), name)
        self.workloads = [item for item in cluster.layout.workloads if item.node == self.node]

    def processes(self, *states: str) -> list[str]:
        """Return the workloads that have a process of their own in one of these states."""
        names = (item.name for item in self.workloads if item.process_name == item.name)
        return [name for name in names if self.cluster.state(name) in states]

    def fail(self, verb: str) -> list[str]:
        """``kill``, ``stop`` or ``pause`` all that runs. Return the workloads. Raises UserFacingError."""
        cluster = self.cluster
        workloads = self.processes(RUNNING, PAUSED)
        agent = [self.node] if cluster.state(self.node) != DEAD else []
        if not (agent or workloads or verb == "stop"):
            command = f"lictor cluster start -host {self.node}{cluster.layout.dir_argument}"
            raise CliError(f"nothing runs on {self.node}. Start it: {command}")
        failed = dict.fromkeys([*self.failed_workloads(), *workloads])
        cluster.write_file(cluster.layout.failed_host(self.node), json.dumps(list(failed)))
        if verb == "kill":
            cluster.kill(*agent, *workloads)
        elif verb == "pause":
            for name in (*agent, *workloads):
                cluster.pause(name)
        else:
            cluster.stop(workloads)  # first, because they need their agent to drain
            cluster.stop(agent)
        return workloads

    def failed_workloads(self) -> list[str]:
        """Return the workloads that have failed together with the node, if that has not been undone."""
        advice = "Delete it, and start or resume the node's workloads by name"
        names = read_stored(self.cluster.layout.failed_host(self.node), json_of(list[str]), advice) or []
        return [item.name for item in self.workloads if item.name in names]

    def user_services(self) -> list[UserService] | None:
        """Return what the user has registered or started here; None if the agent cannot be asked."""
        if self.cluster.state(self.node) != RUNNING or (self.cluster.config.acl_enabled and not self.cluster.token):
            return None
        try:
            rows = self.cluster.api(self.node, 0.0).agent.services().fetch().values()
        except UserFacingError:
            return None
        others = [row for row in rows if not self._is_supervised(row)]
        pids = listeners() if others else {}
        return [
            UserService(row["ID"], bool(row.get("Kind")), pids.get(row["Port"], 0))
            for row in others
            if row["Port"] in pids or self._workload_of(row) is None
        ]

    def user_processes(self) -> list[str]:
        """Describe the proxies and apps that the user has started. Only a running agent knows them."""
        return [str(service) for service in self.user_services() or () if service.pid]

    def _workload_of(self, row: AgentServiceRow) -> Workload | None:
        """Return the declared instance or gateway to which a registration belongs."""
        name = (row.get("Proxy") or {}).get("DestinationServiceID") or row["ID"]
        return next((item for item in self.workloads if item.name == name), None)

    def _is_supervised(self, row: AgentServiceRow) -> bool:
        """Whether the supervisor is responsible for the process behind a registration."""
        workload = self._workload_of(row)
        if workload is None:
            return False
        if row.get("Kind"):
            return self.cluster.state(workload.proxy or workload.name) != DEAD
        return bool(workload.command)

    def proxies(self) -> list[PartitionedProxy]:
        """Return what the agent knows of its proxies. Raises UserFacingError."""
        return self.cluster.api(self.node, _API_WAIT_S).operator.partitioned_proxies().fetch()

    def running_instances(self) -> list[str]:
        """Return the declared instances and gateways whose proxies run."""
        instances = (item for item in self.workloads if item.role != PROXY)
        return [item.name for item in instances if self.cluster.state(item.proxy or item.name) == RUNNING]


def _hosts(clusters: Sequence[Supervisor]) -> list[Host]:
    return [Host(cluster, node) for cluster in clusters for node in cluster.names]


def unenforced(clusters: Sequence[Supervisor]) -> Iterator[str]:
    """Yield each instance whose calls a partition of hosts would not stop, with the reason."""
    for host in _hosts(clusters):
        if host.cluster.state(host.node) == RUNNING:
            yield from (
                f"{row['Instance']} on {host.node}: {row['Problem']}" for row in host.proxies() if row["Problem"]
            )


def require_enforceable(clusters: Sequence[Supervisor]) -> None:
    """Raise UserFacingError unless every proxy can get a partition of hosts, and enforce it."""
    problems = list(unenforced(clusters))
    for host in _hosts(clusters):
        if (state := host.cluster.state(host.node)) != RUNNING:
            problems += (f"{name} on {host.node}: its agent is {state}" for name in host.running_instances())
    if problems:
        advice = "Stop them, or give them a running agent and the built-in proxy. Or use kill -host or pause -host"
        raise CliError(
            "\n  ".join(["nothing was partitioned, because these would keep calling:", *problems]) + f"\n{advice}"
        )


def wait_for_proxies(clusters: Sequence[Supervisor]) -> None:
    """Wait until the running proxies have applied the start or the end of a partition. Raises UserFacingError."""
    for host in _hosts(clusters):
        for _ in polls(READY_TIMEOUT_S, _POLL_S, what=f"the proxies on {host.node}"):
            if not (pending := _unconfirmed(host)):
                break
        else:
            raise CliError(f"{', '.join(pending)} did not confirm the change. {host.cluster.layout.advice_to_look}")


def _unconfirmed(host: Host) -> list[str]:
    if host.cluster.state(host.node) != RUNNING:
        return []
    rows = {row["Instance"]: row for row in host.proxies()}
    behind = (name for name, row in rows.items() if not (row["IsCurrent"] or row["Problem"]))
    late = [name for name in behind if process_state(rows[name]["Pid"]) not in ("T", "t")]
    disconnected = [name for name in host.running_instances() if name not in rows]
    return late + disconnected
