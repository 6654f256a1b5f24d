"""Recognizes the nodes that are older than the previous release. They are rejected, since they could miss a denial.

Such a node supports less than `OLDEST_LEVEL`. An agent states its level in its heartbeats and subscriptions.
"""

from node.errors import NodeError
from node.version import PREVIOUS_RELEASE, is_too_old
from raftstate.model.rows.catalog import VERSION_META, Check, Node

OLD_RELEASE = f"a release of Lictor before {PREVIOUS_RELEASE}"
_REJECTED = "Agent rejected or not live"


class RejectedRelease(NodeError):
    """A node is too old. It is not `Unsupported`, which an old agent takes for a query without rows."""


def too_old(node: str) -> str:
    """Return why a node is rejected, and what to do."""
    return (
        f"{node} runs {OLD_RELEASE}, which cannot work with this release: stop it and its proxies, "
        "upgrade them, and start them again"
    )


def last_ran_old_release(node: Node) -> bool:
    """Whether the version that a node has last reported is one that is rejected."""
    return VERSION_META in node.meta and is_too_old(node.meta[VERSION_META])


def rejected_output(node: Node) -> str:
    """Return the output of such a node's ``serfHealth`` check, once the leader has failed it."""
    return f"{_REJECTED}: it last ran Lictor {node.meta[VERSION_META]}, which the servers reject"


def is_rejection(check: Check) -> bool:
    """Whether a ``serfHealth`` check has the `rejected_output`."""
    return check.output.startswith(_REJECTED)
