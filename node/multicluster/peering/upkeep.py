"""Stores what a server learns over a peering's link: that it works, or the peer's description, incarnation or
deletion.

These are the only writes that a peer can cause. Those that can repeat are limited in rate.
"""

import asyncio
import logging
from contextlib import suppress

from msgspec.structs import replace

from node.backend.protocol.wire import encode
from node.errors import NodeError
from node.multicluster.links.heartbeat import HEARTBEAT_TIMEOUT_S
from node.multicluster.peering.establishing import peer_problem
from node.multicluster.peering.incarnations import after_sightings
from node.multicluster.peering.link import PeerLink
from node.multicluster.peering.messages import HEARTBEAT, Heartbeat, printable
from node.multicluster.peering.own_cluster import OwnCluster
from raftstate.model.rows.peering import ACTIVE, ESTABLISHING, TERMINATED, PeerDescription, Peering
from raftstate.state.commands import ForgetPeering

log = logging.getLogger("lictor.peering")

TOMBSTONE_TTL_S = 7 * 24 * 3600
ESTABLISHING_S = 0.5
"""How long a new link must have existed before its peering is active. Clients expect to see both states."""
UPDATES_BURST = 5
UPDATE_INTERVAL_S = 60.0


class _WriteLimit:
    """Allows `UPDATES_BURST` writes in a row, and then one per `UPDATE_INTERVAL_S`."""

    def __init__(self) -> None:
        self._paid_until = asyncio.get_running_loop().time()

    def take(self) -> bool:
        now = asyncio.get_running_loop().time()
        if self._paid_until >= now + (UPDATES_BURST - 1) * UPDATE_INTERVAL_S:
            return False
        self._paid_until = max(now, self._paid_until) + UPDATE_INTERVAL_S
        return True


class Upkeep:
    """The writes for one link."""

    def __init__(self, own: OwnCluster, link: PeerLink) -> None:
        self._own = own
        self._link = link
        self._created_at = asyncio.get_running_loop().time()
        self._description_writes = _WriteLimit()
        self._incarnation_writes = _WriteLimit()
        self._rejected: PeerDescription | None = None
        self.problem = ""
        """Why the peer's current description is not stored."""

    async def run_once(self) -> None:
        """Make the write that is due, if any. Raises NodeError."""
        own = self._own
        row = self._link.row
        best = self._link.best()
        if row.deleted_at:
            age_s = own.local.trusted_time().timestamp() - row.deleted_at
            is_expired = own.local.replica.is_leader and age_s > TOMBSTONE_TTL_S
            if self._link.was_acknowledged or is_expired or (best is not None and best[1].deleted):
                await own.local.backend.apply(ForgetPeering(row.id))
            return
        if self._after_sightings(row) != row:
            await own.current_rows()  # an attempt without a leader must not use up the limit
            if self._incarnation_writes.take():
                await own.update(row, self._after_sightings)
                return
        if best is None:
            return
        connection, reply = best
        if reply.deleted:
            await own.current_rows()  # do not acknowledge while the result cannot be stored
            with suppress(NodeError):
                heartbeat = Heartbeat("", terminated=True, incarnation=own.local.replica.cluster_id)
                await connection.call(HEARTBEAT, encode(heartbeat), HEARTBEAT_TIMEOUT_S)
            log.warning("peering: the peer %s has deleted the peering", row.name)
            await own.update(row, lambda old: replace(old, state=TERMINATED, secret_hash=""))
        elif row.state == ESTABLISHING:
            if asyncio.get_running_loop().time() >= self._created_at + ESTABLISHING_S:
                await own.update(row, _activated)
        elif reply.description is None:
            self.problem = ""
            self._rejected = None
        elif reply.known_leader and reply.description not in (row.remote, self._rejected):
            await self._store_description(row, reply.description)

    def _after_sightings(self, row: Peering) -> Peering:
        now = asyncio.get_running_loop().time()
        return after_sightings(row, self._link.sightings.recent(now), now)

    async def _store_description(self, row: Peering, new: PeerDescription) -> None:
        if not self._description_writes.take():
            return
        if (new.trust_domain, new.datacenter) != (row.trust_domain, row.datacenter):
            problem = "its trust domain or datacenter has changed: establish the peering again with a new token"
        else:
            problem = peer_problem(new) or ("" if bool(new.addresses) == row.dials else "its addresses are invalid")
        if problem:
            self.problem = printable(problem)
            self._rejected = new
            log.warning("peering: ignoring the description of the peer %s: %s", row.name, self.problem)
        else:
            await self._own.update(row, lambda old: replace(old, remote=new))


def _activated(row: Peering) -> Peering:
    """Return a peering whose link works. The token that established it is no longer accepted."""
    return replace(row, state=ACTIVE, secret_hash="" if row.secret_used else row.secret_hash)
