"""Collects the state of the peerings for `node.diagnosis.peerings`."""

from __future__ import annotations

import time

from node.diagnosis.peerings import Peerings
from node.errors import BadRequest
from node.http.context import Context
from node.protocol.peering_rpcs import peer_links
from raftstate.model.certificates import CARoots
from raftstate.model.peering import Peering


async def collect_peerings(ctx: Context) -> Peerings:
    """Return the peerings; none if the token may not read them. Raises NodeError."""
    if not ctx.may_read("peering", ""):
        return Peerings()
    backend = ctx.unfiltered
    try:
        stored = (await backend.query("peering.list", mode="stale")).decode(list[Peering])
    except BadRequest:
        return Peerings()  # the servers run a release without peering
    if not stored:
        return Peerings()
    roots = (await backend.query("connect.roots", mode="stale")).decode(CARoots)
    return Peerings(stored, await peer_links(backend), roots.trust_domain, time.time())
