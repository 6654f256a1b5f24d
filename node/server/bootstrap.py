"""Cluster bootstrap. It happens once, needs all initial servers (*founders*), and requires their disks to be empty.

A server without Raft data asks the other servers for their bootstrap status, and acts on it (`decide`):

- A server has cluster state: this server is new or lost its disk, and joins as a non-voter.
- A founder does not respond: wait, because it may have the state.
- All founders are empty: the first by name generates the cluster ID and writes the initial log entries.
- A founder has written them: the others copy them.

No server starts an election before all founders have these entries. So if a server is empty while another has taken
part in an election, the empty one has lost its disk, and possibly a recorded vote.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

import msgspec

from node.verbs import Verb
from raftstate.raft.membership import Member

EMPTY, FOUNDED, JOINING, MEMBER = "empty", "founded", "joining", "member"


class BootstrapStatus(msgspec.Struct, frozen=True):
    """A server's bootstrap status, as reported to other servers.

    `stage`: EMPTY (no Raft data), FOUNDED (initial entries, no election yet), JOINING (joining, no state yet) or
    MEMBER (has the state).
    """

    stage: str
    cluster_id: str = ""
    members: tuple[Member, ...] = ()
    founders: tuple[str, ...] = ()
    """The initial servers in this server's cluster file."""

    def has_voter(self, server: str) -> bool:
        """Whether that server is a voter in this membership. A server added as a non-voter has never voted."""
        return any(member.id == server and member.voter for member in self.members)


class AskBootstrapStatus(Verb[BootstrapStatus], frozen=True):
    """Return a server's bootstrap status. Servers request it from each other before they bootstrap or join."""

    verb = "raft.standing"


@dataclass(frozen=True)
class Step:
    """A server's next action. `why` explains it to the operator; `by` is the server whose status decided it.

    `found`: generate the cluster ID and write the initial entries. `adopt`: copy them from `by`. `start`: start Raft.
    `rejoin`: ask to be removed, then join. `join`: ask to be added. `wait`: poll again.
    """

    action: Literal["found", "adopt", "start", "rejoin", "join", "wait"]
    why: str = ""
    by: str = ""


def decide(
    name: str,
    own: BootstrapStatus,
    answers: Mapping[str, BootstrapStatus],
    failures: Mapping[str, str],
    founders: frozenset[str],
) -> Step:
    """Return the next step of the server `name`, which is EMPTY or FOUNDED.

    `answers` and `failures` cover the other servers that were contacted: each one's status, or why it did not
    respond.
    """
    states = {server: response for server, response in sorted(answers.items()) if response.stage == MEMBER}
    cluster_ids = {response.cluster_id: server for server, response in states.items() if response.cluster_id}
    if own.stage == FOUNDED:
        cluster_ids.setdefault(own.cluster_id, name)
    if len(cluster_ids) > 1:
        found = ", ".join(f"{server} to {cluster_id}" for cluster_id, server in sorted(cluster_ids.items()))
        return Step(
            "wait",
            f"the servers belong to different clusters ({found}): stop the ones whose state you want to discard, "
            "and run `lictor operator raft recover` for each of them",
        )
    if own.stage == FOUNDED and states:
        return Step("start", by=next(iter(states)))
    for server, response in states.items():
        if response.has_voter(name):
            return Step("rejoin", f"{server} has the cluster's state and knows {name} as a voter", server)
    if states:
        server = next(iter(states))
        return Step("join", f"{server} has the cluster's state, where {name} is new", server)
    if name not in founders:
        return Step("wait", f"no server with cluster state responds ({_listed(failures) or 'all are empty'})")
    return _found(name, own, answers, failures, founders)


def _found(
    name: str,
    own: BootstrapStatus,
    answers: Mapping[str, BootstrapStatus],
    failures: Mapping[str, str],
    founders: frozenset[str],
) -> Step:
    """Return the next step when no server has cluster state."""
    others = sorted(founders - {name})
    missing = {server: failures.get(server, "not contacted") for server in others if server not in answers}
    if missing:
        return Step(
            "wait",
            "bootstrapping needs all initial servers, because any of them may hold existing state; missing: "
            f"{_listed(missing)}. If a server will never come back, remove it from every server's cluster file",
        )
    for server in others:
        response = answers[server]
        if response.stage == JOINING:
            return Step("wait", f"{server} has lost its disk and is waiting for the other servers: see its log")
        if frozenset(response.founders) != founders:
            return Step(
                "wait",
                f"the cluster file of {server} lists different initial servers "
                f"({', '.join(sorted(response.founders))}) than this server's ({', '.join(sorted(founders))}): make "
                "them the same",
            )
    bootstrapped = [server for server in others if answers[server].stage == FOUNDED]
    if own.stage == FOUNDED:
        if len(bootstrapped) == len(others):
            return Step("start")
        return Step(
            "wait", f"{', '.join(sorted(set(others) - set(bootstrapped)))} must replicate the initial Raft log"
        )
    if bootstrapped:
        return Step("adopt", by=bootstrapped[0])
    if name == min(founders):
        return Step("found")
    return Step("wait", f"{min(founders)} must bootstrap the cluster")


def _listed(failures: Mapping[str, str]) -> str:
    return "; ".join(
        reason if reason.startswith(server) else f"{server} ({reason})" for server, reason in sorted(failures.items())
    )
