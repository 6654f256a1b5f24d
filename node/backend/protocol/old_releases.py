"""Recognizes the nodes of release 0.10.0 and older, which are rejected. They could misread what denies a call.

Such a node supports less than `OLDEST_LEVEL`. Heartbeats and their replies do not state the sender's level, but those
of these releases have fewer fields.
"""

from __future__ import annotations

import msgspec

from node.backend.protocol.wire import Heartbeat, HeartbeatReply, decode, encode
from node.errors import NodeError

HEARTBEAT_FIELDS_MIN = 4
REPLY_FIELDS_MIN = 18
_EMPTY_HEARTBEAT = encode(True)


class RejectedRelease(NodeError):
    """A node is too old. It is not `Unsupported`, which an old agent takes for a query without rows."""


def too_old(node: str) -> str:
    """Return why a node is rejected, and what to do."""
    return (
        f"{node} runs Lictor 0.10.0 or older, which cannot work with this release: stop it and its proxies, "
        "upgrade them, and start them again"
    )


def parse_heartbeat(node: str, body: bytes) -> Heartbeat:
    """Parse an agent's heartbeat. Raises RejectedRelease, BadRequest."""
    if body == _EMPTY_HEARTBEAT or _count_fields(body) < HEARTBEAT_FIELDS_MIN:
        raise RejectedRelease(too_old(node))
    return decode(body, Heartbeat)


def parse_heartbeat_reply(server: str, body: bytes) -> HeartbeatReply:
    """Parse a server's reply to a heartbeat. Raises RejectedRelease, BadRequest."""
    if _count_fields(body) < REPLY_FIELDS_MIN:
        raise RejectedRelease(too_old(server))
    return decode(body, HeartbeatReply)


def _count_fields(body: bytes) -> int:
    return len(decode(body, list[msgspec.Raw]))
