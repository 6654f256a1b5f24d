"""Which incarnation of a peer to follow. Pure.

A cluster that is restored from a backup on new servers, or recovered from a lost quorum, has the peerings and the CAs
of the original, but another cluster ID. It replaces the original if that is gone, and is a *copy* if both are alive.
A cluster counts as alive only while it has a leader, so the remains of a lost one do not.

An incarnation that the new one names as its ancestor was replaced by a recovery, and counts as a copy from then on
(`node.backend.protocol.lineage`). Any other that is alive again is followed again, because it was only unreachable.
Using a token makes that cluster the followed one, and all others copies. A copy's description, acknowledgements and
deletion are ignored.
All clusters below feature level 3 count as one incarnation.
"""

from collections.abc import Mapping
from typing import NamedTuple

from msgspec.structs import replace

from raftstate.model.rows.peering import INCARNATIONS_MAX, OLDER_RELEASE, Peering

REPLACE_AFTER_S = 3.0
"""How long a new incarnation must be the only live one before it is followed. The original redials within 2 s."""
FORGET_AFTER_S = 6.0


class Sighting(NamedTuple):
    """The period throughout which an incarnation is known to have been alive, and the server that responded last."""

    since: float
    until: float
    server: str
    ancestors: tuple[str, ...] = ()


class Sightings:
    """The incarnations of one peer that have recently responded to heartbeats."""

    def __init__(self) -> None:
        self._seen: dict[str, Sighting] = {}

    def record(
        self, incarnation: str, server: str, asked_at: float, now: float, ancestors: tuple[str, ...] = ()
    ) -> None:
        """Record that an incarnation was alive at some time between ``asked_at`` and ``now``."""
        seen = self.recent(now)
        old = seen.get(incarnation, Sighting(now, asked_at, server))
        if incarnation in seen or len(seen) < INCARNATIONS_MAX:
            self._seen = seen | {
                incarnation: Sighting(old.since, max(old.until, asked_at), server, ancestors[-INCARNATIONS_MAX:])
            }

    def recent(self, now: float) -> dict[str, Sighting]:
        """Return the sightings by incarnation, in the order in which they began."""
        return {id: item for id, item in self._seen.items() if now - item.until < FORGET_AFTER_S}


def follows(row: Peering, incarnation: str) -> bool:
    """Whether to use a connection to this incarnation. It is empty for a server that does not report one."""
    id = incarnation or OLDER_RELEASE
    if row.deleted_at or row.incarnations[-1:] in ((), (OLDER_RELEASE,)):  # its servers may be being upgraded
        return id not in row.copies
    return id == row.incarnations[-1]


def after_sightings(row: Peering, seen: Mapping[str, Sighting], now: float) -> Peering:
    """Return the peering with the incarnation to follow, and the copies that have been alive beside it."""
    for position, id in enumerate(row.incarnations[:-1]):
        if id in seen and now - seen[id].until < REPLACE_AFTER_S / 2:  # it was only unreachable
            return replace(row, incarnations=row.incarnations[: position + 1])
    followed = seen.get(row.incarnations[-1]) if row.incarnations else None
    if followed is not None and (replaced := [id for id in row.incarnations[:-1] if id in followed.ancestors]):
        return _without(row, replaced)
    for id, new in seen.items():
        if id in row.incarnations or id in row.copies:
            continue
        if followed is not None and followed.until > new.since:
            if new.until > followed.since:
                return replace(row, copies=(*row.copies, id)[-INCARNATIONS_MAX:])
        elif not row.incarnations or new.until - new.since >= REPLACE_AFTER_S:
            earlier = (item for item in row.incarnations if item != OLDER_RELEASE)
            row = replace(row, incarnations=(*earlier, id)[-INCARNATIONS_MAX:])
            return _without(row, [item for item in row.incarnations[:-1] if item in new.ancestors])
    return row


def _without(row: Peering, replaced: list[str]) -> Peering:
    """Return a peering in which these incarnations are copies."""
    incarnations = tuple(id for id in row.incarnations if id not in replaced)
    return replace(row, incarnations=incarnations, copies=(*row.copies, *replaced)[-INCARNATIONS_MAX:])
