"""Recognizes the nodes of release 0.10.0 and older, which are rejected. They could misread what denies a call.

Such a node supports less than `OLDEST_LEVEL`. Heartbeats and their replies do not state the sender's level, but those
of these releases have fewer fields.
"""

from __future__ import annotations

import re

import msgspec

from node.backend.protocol.wire import Heartbeat, HeartbeatReply, decode, encode
from node.errors import NodeError
from raftstate.model.rows.catalog import VERSION_META, Node

HEARTBEAT_FIELDS_MIN = 4
REPLY_FIELDS_MIN = 18
REJECTED_OUTPUT = "Agent rejected or not live: it last ran Lictor 0.10.0 or older, which the servers reject"
"""The output of such a node's ``serfHealth`` check, once the leader has failed it."""
_EMPTY_HEARTBEAT = encode(True)
_OLD_VERSION = re.compile(r"0\.(\d|10)\.")


class RejectedRelease(NodeError):
    """A node is too old. It is not `Unsupported`, which an old agent takes for a query without rows."""


def too_old(node: str) -> str:
    """Return why a node is rejected, and what to do."""
    return (
        f"{node} runs Lictor 0.10.0 or older, which cannot work with this release: stop it and its proxies, "
        "upgrade them, and start them again"
    )


def last_ran_old_release(node: Node) -> bool:
    """Whether the version that a node has last reported is one that is rejected."""
    return _OLD_VERSION.match(node.meta.get(VERSION_META, "")) is not None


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
