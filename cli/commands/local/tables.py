"""The table of a local cluster's nodes."""

import sys

from cli.local.cluster.processes import DEAD, PAUSED
from cli.local.cluster.status import NodeStatus
from cli.terminal.output import Styled

NODE_COLUMNS = ("Node", "Role", "Pid", "State", "Raft", "Term", "Applied", "HTTP")
_COLOURS = {DEAD: "red", PAUSED: "yellow", "leader": "green", "candidate": "yellow"}


def node_row(node: NodeStatus, suffix: str = "") -> tuple[object, ...]:
    """Return a node's cells. ``suffix`` follows its name."""
    state, raft = (Styled(word, _COLOURS[word]) if word in _COLOURS else word for word in (node.state, node.raft))
    if node.cut_off and node.role == "server" and sys.stdout.isatty():  # scripts read the columns by position
        state = Styled(f"{node.state}, cut off", "yellow")
    return (
        node.name + suffix,
        node.role,
        node.pid or "-",
        state,
        raft,
        node.term or "-",
        node.applied or "-",
        node.http,
    )
