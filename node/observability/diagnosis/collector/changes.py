"""Looks up the recent changes to the objects that ``lictor why`` blames, in the audit log."""

from __future__ import annotations

import asyncio
import time
from datetime import datetime

import msgspec

from node.backend.protocol.audit_log_rpcs import OK, RESTORE, Actor, ListAuditLog, Listing
from node.backend.protocol.callers import UNKNOWN
from node.backend.protocol.declarations import call_operator
from node.errors import NodeError
from node.observability.diagnosis.collector import Collector
from node.observability.diagnosis.rules import duration

RECENT_S = 24 * 3600.0
CHANGES_MAX = 3
TIMEOUT_S = 2.0


async def recent_changes(collector: Collector, objects: tuple[str, ...]) -> list[str]:
    """Describe each object's last change, the newest first; none if the token may not read the audit log."""
    if not (objects and collector.may_read("operator") and collector.may_read("acl")):
        return []
    now = time.time()
    query = ListAuditLog(CHANGES_MAX, now - RECENT_S, objects=objects, outcome=OK, timeout_s=TIMEOUT_S, exact=True)
    try:
        async with asyncio.timeout(2 * TIMEOUT_S):
            listing = msgspec.convert(await call_operator(collector.unfiltered, query), Listing)
    except (NodeError, TimeoutError):
        return []
    texts: dict[str, str] = {}
    for record in listing.records:
        age = duration(max(0.0, now - datetime.fromisoformat(record.time).timestamp()))
        actor = record.actor or Actor(UNKNOWN)
        by = f" by {actor.who}" + (f" from {actor.where}" if actor.where else "")
        if record.type == RESTORE:  # it may have undone the older changes
            texts[RESTORE] = f"a snapshot was restored {age} ago{by}"
            break
        for change in record.changes:
            what = f"the instance {change.instance} of {change.object}" if change.instance else change.object
            texts.setdefault(change.object, f"{what} was {change.verb} {age} ago{by}")
    return list(texts.values())[:CHANGES_MAX]
