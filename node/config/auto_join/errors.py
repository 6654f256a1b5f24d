"""The error of this package."""

from node.errors import NodeError


class AutoJoinError(NodeError):
    """An auto-join entry is invalid, or its lookup failed. The message contains no credentials."""
