"""Reports what has happened automatically in the last day, and what the leader holds back."""

from collections.abc import Iterable, Iterator
from typing import Any

from node.backend.protocol.action_rpcs import Action, ActionKind
from node.observability.diagnosis.catalog import actions as codes
from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.findings import Finding
from node.observability.diagnosis.rules import duration, one_line, rule

NODES_MAX = 100
"""How many nodes one command names. The next ones appear once it has run."""


def _description(action: Action, now: float) -> dict[str, Any]:
    return {"age": duration(max(0.0, now - action.time)), "action": one_line(action.text)}


@rule
def automatic_actions(evidence: Evidence) -> Iterator[Finding]:
    """The last action of each kind. A repair and missing data have findings of their own."""
    latest = {action.kind: action for action in evidence.actions.recent}
    for kind, action in latest.items():
        if kind != ActionKind.REPAIR and not action.lost_data:
            yield codes.AUTOMATIC_ACTION(kind=kind, **_description(action, evidence.now))


@rule
def missing_data(evidence: Evidence) -> Iterator[Finding]:
    """Nodes that have started with an empty data directory, unless a later action has reversed the effect."""
    latest = {(action.kind, action.subject): action for action in evidence.actions.recent}
    by_node = {action.subject: action for action in latest.values() if action.lost_data}
    for node, action in by_node.items():
        if not _has_disk_again(action, evidence.actions.recent):
            yield codes.DATA_WAS_MISSING(node=node, **_description(action, evidence.now))


def _has_disk_again(loss: Action, recent: Iterable[Action]) -> bool:
    """Whether a server that has rejoined without data has since started from another disk, and found data there.

    The node ID is on the disk, so each change of disk replaces the node. The first change was to the empty one.
    Another empty one would have caused another rejoin.
    """
    later = (action for action in recent if action.subject == loss.subject and action.time > loss.time)
    return sum(action.kind == ActionKind.REPLACE_NODE for action in later) >= 2


@rule
def held_removals(evidence: Evidence) -> Iterator[Finding]:
    """Silent nodes that the leader would have removed if they had failed alone."""
    if nodes := evidence.actions.held_nodes:
        yield codes.REMOVAL_HELD(node=nodes[0], nodes=list(nodes[:NODES_MAX]))
