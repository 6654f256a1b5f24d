"""The name ``leader`` in the ``lictor cluster`` commands: the server that a fault has hit, and its successor."""

from __future__ import annotations

import time
from collections.abc import Iterator

from cli.commands.local.selection import dir_argument_of, federation_of, layout_of, supervisor_of
from cli.local.cluster.events import leads
from cli.local.cluster.supervisor import LEADER, Supervisor, leader_among
from cli.terminal.flags import Args
from cli.terminal.output import echo
from node.waiting import polls

ELECTION_TIMEOUT_S = 15.0
_POLL_S = 0.02


def _named_leaders(args: Args) -> Iterator[tuple[str, Supervisor]]:
    """Yield each argument that is ``leader`` or ``leader.DATACENTER``, with its cluster."""
    for word in dict.fromkeys(args.positional):
        name, _, datacenter = word.partition(".")
        if name != LEADER:
            continue
        federation = federation_of(args)
        supervisor = (federation.supervisors if federation else {"": supervisor_of(args)}).get(datacenter)
        if supervisor is not None and not supervisor.declares(LEADER):
            yield word, supervisor


def _replaced(args: Args, word: str, name: str) -> Args:
    label = name + word.removeprefix(LEADER)
    return args.with_positional(*(label if item == word else item for item in args.positional))


def _former_leaders(supervisor: Supervisor) -> list[str]:
    file = supervisor.layout.former_leaders
    return file.read_text().splitlines() if file.exists() else []


def with_current_leader(args: Args) -> Args:
    """Replace ``leader`` with its name, and remember that for `with_former_leader`."""
    for word, supervisor in _named_leaders(args):
        name = supervisor.find(LEADER)
        names = dict.fromkeys((name, *_former_leaders(supervisor)))
        supervisor.write_file(supervisor.layout.former_leaders, "\n".join(names))
        args = _replaced(args, word, name)
    return args


def with_former_leader(args: Args, state: str) -> Args:
    """Replace ``leader`` with the last server that was stopped under that name and is in this state, if any."""
    for word, supervisor in _named_leaders(args):
        if names := [name for name in _former_leaders(supervisor) if supervisor.state(name) == state]:
            args = _replaced(args, word, names[0])
    return args


def report_successors(args: Args) -> None:
    """Print who replaces each leader that has just been killed, or that nobody can."""
    killed_at = time.monotonic()
    for word, supervisor in _named_leaders(args):
        suffix = word.removeprefix(LEADER)
        directory = dir_argument_of(layout_of(args))
        if reason := supervisor.lost_quorum():
            echo(f"The quorum is lost: {reason}. Next: lictor cluster start {word}{directory}")
            continue
        for _ in polls(ELECTION_TIMEOUT_S, _POLL_S, what="a leader"):
            if any(map(supervisor.claims_to_lead, supervisor.servers)):
                elapsed_s = time.monotonic() - killed_at
                if leader := leader_among(supervisor.status(asks_clients=False)):
                    echo(f"{leads(leader.name + suffix, leader.term)}, elected after {elapsed_s:.2f} s")
                    break
        else:
            echo(f"No leader after {ELECTION_TIMEOUT_S:g} s. See: lictor cluster status{directory}")
