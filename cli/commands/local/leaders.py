"""The names ``leader`` and ``follower`` in the ``lictor cluster`` commands, and the successor of a leader."""

import sys
import time
from collections.abc import Iterator

from cli.commands.local.selection import federation_of, layout_of, supervisor_of
from cli.local.cluster.events import leads
from cli.local.cluster.processes import DEAD, PAUSED
from cli.local.cluster.status import FOLLOWER, LEADER, leader_among
from cli.local.cluster.supervisor import Supervisor
from cli.terminal.flags import Args
from cli.terminal.output import echo
from node.host.stored_files import read_stored_text
from node.waiting import polls

ELECTION_TIMEOUT_S = 15.0
_POLL_S = 0.02


def _named_roles(args: Args) -> Iterator[tuple[int, str, Supervisor]]:
    """Yield the position and role of each argument like ``leader`` or ``follower.DATACENTER``, with its cluster."""
    for position, word in enumerate(args.positional):
        role, _, datacenter = word.partition(".")
        if role not in (LEADER, FOLLOWER):
            continue
        federation = federation_of(args)
        supervisor = (federation.supervisors if federation else {"": supervisor_of(args)}).get(datacenter)
        if supervisor is not None and supervisor.is_role(role):
            yield position, role, supervisor


def _former(supervisor: Supervisor, role: str) -> list[str]:
    return read_stored_text(supervisor.layout.former(role), "Delete it, and give the node's name").splitlines()


def with_current_roles(args: Args) -> Args:
    """Replace ``leader`` and each ``follower`` with a name, and remember that for `with_former_roles`."""
    words = list(args.positional)
    for position, role, supervisor in _named_roles(args):
        suffix = words[position].removeprefix(role)
        taken = [word.removesuffix(suffix) for word in words]
        name = supervisor.find(LEADER) if role == LEADER else supervisor.follower(besides=taken)
        names = dict.fromkeys((name, *_former(supervisor, role)))
        supervisor.write_file(supervisor.layout.former(role), "\n".join(names))
        words[position] = name + suffix
    return args.with_positional(*words)


def with_former_roles(args: Args, state: str) -> Args:
    """Replace a role with the last server that was stopped under that name and is in this state, if any."""
    words = list(args.positional)
    for position, role, supervisor in _named_roles(args):
        suffix = words[position].removeprefix(role)
        labels = [name + suffix for name in _former(supervisor, role) if supervisor.state(name) == state]
        if labels:
            words[position] = next((label for label in labels if label not in words), labels[0])
    return args.with_positional(*words)


class Elections:
    """Follows the elections that a fault of ``leader`` causes. It does nothing unless the output is a terminal."""

    def __init__(self, args: Args, resolved: Args) -> None:
        """``resolved`` is the result of `with_current_roles`."""
        self._directory = layout_of(args).dir_argument
        roles = _named_roles(args) if sys.stdout.isatty() else ()
        self._leaders = {resolved.positional[position]: item for position, role, item in roles if role == LEADER}
        """By the display name of the leader that is hit."""
        self._hit_at: dict[str, float] = {}

    def is_leader(self, label: str) -> bool:
        """Whether a process is one of those leaders. Hit them last, so that nothing else counts as their election."""
        return label in self._leaders

    def record_fault(self, label: str) -> None:
        """Record that a process has just been hit."""
        if label in self._leaders:
            self._hit_at[label] = time.monotonic()

    def report(self) -> None:
        """Print who replaces each leader, or that nobody can."""
        pending = {label: self._leaders[label] for label in self._hit_at}
        for label, supervisor in list(pending.items()):
            if reason := supervisor.lost_quorum():
                command = f"lictor cluster {_repair(supervisor, label)}{self._directory}"
                echo(f"The quorum is lost: {reason}. Next: {command}")
                del pending[label]
        for _ in polls(ELECTION_TIMEOUT_S, _POLL_S, what="a leader"):
            pending = {label: item for label, item in pending.items() if not self._report_successor(label, item)}
            if not pending:
                return
        echo(f"No leader after {ELECTION_TIMEOUT_S:g} s. See: lictor cluster status{self._directory}")

    def _report_successor(self, label: str, supervisor: Supervisor) -> bool:
        former, suffix = _split(supervisor, label)
        if former in supervisor.connected_nodes():  # a partition has left it with a majority
            echo(f"{label} still leads a majority")
            return True
        others = [name for name in supervisor.servers if name != former]
        if not any(map(supervisor.claims_to_lead, others)):
            return False
        elapsed_s = time.monotonic() - self._hit_at[label]
        leader = leader_among(supervisor.status(among=others))
        if leader:
            echo(f"{leads(leader.name + suffix, leader.term)}, elected after {elapsed_s:.2f} s")
        return leader is not None


def _split(supervisor: Supervisor, label: str) -> tuple[str, str]:
    """Return a server's name, and the datacenter that follows it in its display name."""
    name = label if label in supervisor.names else label.rpartition(".")[0]
    return name, label.removeprefix(name)


def _repair(supervisor: Supervisor, label: str) -> str:
    name, suffix = _split(supervisor, label)
    verb = {DEAD: "start", PAUSED: "resume"}.get(supervisor.state(name))
    return f"{verb} {LEADER}{suffix}" if verb else "heal"
