"""Cluster bootstrap. It happens once, needs all initial servers, and requires their disks to be empty.

A server without Raft data asks the other servers for their bootstrap status, and acts on it (`decide`):

- A server has cluster state: this server is new or lost its disk, and joins as a non-voter.
- An initial server does not respond: wait, because it may have the state.
- The hosts remember an earlier cluster: wait for all of its servers too. If all are empty, wait for an
  operator's command, because their disks may only be unmounted (`node.server.membership.new_cluster`).
- All initial servers are empty: the first by name generates the cluster ID and writes the initial log entries.
- An initial server has written them: the others copy them.

No server starts an election before all initial servers have these entries. So if a server is empty while another has
taken part in an election, the empty one has lost its disk, and possibly a recorded vote.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Literal

import msgspec

from node.backend.protocol.declarations import (
    OPERATOR_WRITE,
    Callers,
    OperatorRpc,
    Retry,
    Spec,
)
from raftstate.raft.membership import Member

EMPTY = "empty"
BOOTSTRAPPED = "founded"
JOINING = "joining"
MEMBER = "member"


class BootstrapStatus(msgspec.Struct, frozen=True):
    """A server's bootstrap status, as reported to other servers.

    `stage`: EMPTY (no Raft data), BOOTSTRAPPED (initial entries, no election yet), JOINING (joining, no state yet)
    or MEMBER (has the state).
    """

    stage: str
    cluster_id: str = ""
    members: tuple[Member, ...] = ()

    initial_servers: tuple[str, ...] = msgspec.field(default=(), name="founders")
    """The servers that bootstrap the cluster, according to this one: see `founders`."""
    server: Member | None = None
    """Its own ID and address."""
    is_leader: bool = False
    is_initial: bool = True
    """Whether its own configuration lets it bootstrap a cluster."""
    former_members: tuple[Member, ...] = ()
    """While it has no cluster state: the members of the cluster that its host remembers."""
    neighbors: tuple[Member, ...] = ()
    """The servers that it has just heard from, at the addresses that they reported."""
    was_member: bool = False
    """Whether its host remembers a cluster, even one with no other member."""
    may_start_over: bool = False
    """Whether an operator has allowed it to bootstrap a cluster in place of that one."""

    def has_voter(self, server: str) -> bool:
        """Whether that server is a voter in this membership. A server added as a non-voter has never voted."""
        return any(member.id == server and member.voter for member in self.members)


class GetBootstrapStatus(OperatorRpc[BootstrapStatus], frozen=True):
    """Exchange bootstrap statuses. Servers do this to bootstrap, to join, and to find each other again."""

    spec = Spec("raft.standing", Callers.SERVERS, OPERATOR_WRITE, Retry.SAFE)
    sender: BootstrapStatus | None = None


class Step(msgspec.Struct, frozen=True):
    """A server's next action. `reason` explains it to the operator; `source` is the server whose status decided it.

    `bootstrap`: generate the cluster ID and write the initial entries. `adopt`: copy them from `source`. `start`:
    start Raft. `rejoin`: ask to be removed, then join. `join`: ask to be added. `wait`: poll again.
    `ask`: wait for the permission to start over.
    """

    action: Literal["bootstrap", "adopt", "start", "rejoin", "join", "wait", "ask"]
    reason: str = ""
    source: str = ""


def former_servers(statuses: Iterable[BootstrapStatus]) -> set[str]:
    """Return the servers of the earlier clusters that these servers' hosts remember."""
    return {member.id for status in statuses for member in status.former_members}


def needs_permission(statuses: Collection[BootstrapStatus]) -> bool:
    """Whether a cluster of these empty servers would replace an earlier one without a command."""
    remember = any(status.was_member or status.former_members for status in statuses)
    return remember and not any(status.may_start_over for status in statuses)


def founders(statuses: Mapping[str, BootstrapStatus], configured: frozenset[str]) -> frozenset[str]:
    """Return the servers that bootstrap the cluster, given the status of this server and of all that respond.

    For a new cluster, these are the `configured` ones. When a cluster is rebuilt, its files may list servers that
    have long been replaced, so each host speaks only for itself.
    """
    if not former_servers(statuses.values()):
        return configured
    initial = frozenset(server for server, status in statuses.items() if status.is_initial)
    return initial or frozenset({min(statuses)})


def decide(
    name: str,
    own: BootstrapStatus,
    responses: Mapping[str, BootstrapStatus],
    failures: Mapping[str, str],
    initial_servers: frozenset[str],
) -> Step:
    """Return the next step of the server `name`, which is EMPTY or BOOTSTRAPPED.

    `responses` and `failures` cover the other servers that were contacted: each one's status, or why it did not
    respond.
    """
    servers_with_state = {
        server: response for server, response in sorted(responses.items()) if response.stage == MEMBER
    }
    cluster_ids = {
        response.cluster_id: server for server, response in servers_with_state.items() if response.cluster_id
    }
    if own.stage == BOOTSTRAPPED:
        cluster_ids.setdefault(own.cluster_id, name)
    if len(cluster_ids) > 1:
        listing = ", ".join(f"{server} to {cluster_id}" for cluster_id, server in sorted(cluster_ids.items()))
        return Step(
            "wait",
            f"the servers belong to different clusters ({listing}): stop the ones whose state you want to discard, "
            "and run `lictor operator raft recover` for each of them",
        )
    if own.stage == BOOTSTRAPPED and servers_with_state:
        return Step("start", source=next(iter(servers_with_state)))
    for server, response in servers_with_state.items():
        if response.has_voter(name):
            return Step("rejoin", f"{server} has the cluster's state and knows {name} as a voter", server)
    if servers_with_state:
        server = next(iter(servers_with_state))
        return Step("join", f"{server} has the cluster's state, which does not list {name}", server)
    if missing := former_servers([own, *responses.values()]) - responses.keys() - {name}:
        reasons = {server: failures.get(server, "not contacted") for server in missing}
        return Step(
            "wait",
            "it belonged to a cluster whose other servers may hold existing state; missing: "
            f"{_format_failures(reasons)}. Start them. If this server's data disk is not mounted, mount it, and "
            "restart the agent. If they are lost, see docs/tasks/operations.md#all-disks-lost",
        )
    if own.stage == EMPTY and needs_permission([own, *responses.values()]):
        return Step("ask")
    if name not in initial_servers:
        return Step(
            "wait", f"no server with cluster state responds ({_format_failures(failures) or 'all are empty'})"
        )
    return _bootstrap_step(name, own, responses, failures, initial_servers)


def _bootstrap_step(
    name: str,
    own: BootstrapStatus,
    responses: Mapping[str, BootstrapStatus],
    failures: Mapping[str, str],
    initial_servers: frozenset[str],
) -> Step:
    """Return the next step when no server has cluster state."""
    others = sorted(initial_servers - {name})
    missing = {server: failures.get(server, "not contacted") for server in others if server not in responses}
    if missing:
        return Step(
            "wait",
            "bootstrapping needs all initial servers, because any of them may hold existing state; missing: "
            f"{_format_failures(missing)}. If a server will never come back, remove it from every server's "
            "cluster file",
        )
    is_rebuild = bool(former_servers([own, *responses.values()]))
    for server in sorted(responses) if is_rebuild else others:
        response = responses[server]
        if response.stage == JOINING:
            return Step("wait", f"{server} has lost its disk and is waiting for the other servers: see its log")
        if frozenset(response.initial_servers) != initial_servers:
            return Step(
                "wait",
                f"the cluster file of {server} lists different initial servers "
                f"({', '.join(sorted(response.initial_servers))}) than this server's "
                f"({', '.join(sorted(initial_servers))}): make them the same",
            )
    bootstrapped = [server for server in others if responses[server].stage == BOOTSTRAPPED]
    if own.stage == BOOTSTRAPPED:
        if len(bootstrapped) == len(others):
            return Step("start")
        return Step(
            "wait", f"{', '.join(sorted(set(others) - set(bootstrapped)))} must replicate the initial Raft log"
        )
    if bootstrapped:
        return Step("adopt", source=bootstrapped[0])
    if name == min(initial_servers):
        return Step("bootstrap")
    return Step("wait", f"{min(initial_servers)} must bootstrap the cluster")


def _format_failures(failures: Mapping[str, str]) -> str:
    return "; ".join(
        reason if reason.startswith(server) else f"{server} ({reason})" for server, reason in sorted(failures.items())
    )
