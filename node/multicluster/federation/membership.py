"""Which datacenters belong to the federation: how joins, updates and removals change the links table. Pure.

A datacenter is the only source of its own description. Others only announce that it exists, was removed or has
rejoined; `Link.generation` orders those events. They also pass on its server addresses to those that cannot reach it.
"""

from collections.abc import Collection, Mapping

from msgspec.structs import replace

from node.errors import Refused
from node.multicluster.federation.messages import REMOVED, SAME_CLUSTER, Membership, peer_name
from raftstate.model.rows.link import Link, link_problem

Rows = Mapping[str, Link]
"""The links table."""


def without_indexes(link: Link) -> Link:
    """Return a link without its indexes, which mean nothing to another cluster."""
    return replace(link, create_index=0, modify_index=0)


def after_join(own: Link, rows: Rows, other: Membership, *, explicit: bool) -> Link:
    """Return the row for a datacenter that has proven that it knows the secret. Raises Refused (409)."""
    link = other.own
    if problem := link_problem(link):
        raise Refused(problem)
    if link.cluster_id == own.cluster_id:
        raise Refused(f"it is a server of this datacenter, {own.name}", reason=SAME_CLUSTER, http_status=409)
    known = {**rows, own.key: own}
    for candidate in (link, *other.links):
        existing = known.get(candidate.key)
        if existing and not (existing.removed or candidate.removed) and existing.cluster_id != candidate.cluster_id:
            raise Refused(
                f"two different clusters are named {candidate.name}: give each datacenter its own name. If the old "
                f"{candidate.name} was replaced, remove it first, through an agent of any other datacenter: lictor "
                f"force-leave -wan {candidate.name}",
                http_status=409,
            )
    old = rows.get(link.key)
    for row in () if explicit else (*rows.values(), *other.links):
        if row.removed and (row.key, row.cluster_id) in ((link.key, link.cluster_id), (own.key, own.cluster_id)):
            raise removed_error(row.name, is_caller=row.key == link.key)
    generation = 0 if old is None else old.generation + old.removed
    return replace(without_indexes(link), generation=generation, removed=False)


def after_update(own: Link, rows: Rows, update: Membership, down: Collection[str] = ()) -> list[Link]:
    """Return the rows that change because a linked datacenter has sent its view of the federation.

    ``down``: the keys of the links that are down here. Their node CAs are never taken from another datacenter.
    """
    changes = []
    old = rows.get(update.own.key)
    if old is not None and not old.removed and old.cluster_id == update.own.cluster_id:
        described = replace(without_indexes(update.own), generation=old.generation, removed=False)
        if described != without_indexes(old):
            changes.append(described)
    for link in update.links:
        old = rows.get(link.key)
        if link.key in (own.key, update.own.key):
            continue
        if old is None or link.generation > old.generation:
            changes.append(without_indexes(link))
        elif link.key in down and link.key in update.reachable and _has_moved(old, link):
            changes.append(replace(without_indexes(old), servers=link.servers))
    return [link for link in changes if not link_problem(link)]


def _has_moved(old: Link, new: Link) -> bool:
    return (old.cluster_id, old.generation) == (new.cluster_id, new.generation) and old.servers != new.servers


def is_behind(other: Membership, own: Membership) -> bool:
    """Whether a datacenter lacks a change, or has dropped a link because a rejoin was still spreading."""
    return bool(after_update(other.own, {link.key: link for link in other.links}, own))


def after_removal(own: str, rows: Rows, name: str, reachable: Collection[str]) -> Link:
    """Return the row that ``force-leave -wan NAME`` changes. Raises Refused.

    If ``name`` is a datacenter, that datacenter is removed. ``SERVER.DATACENTER`` removes one server, unless its
    datacenter is ``reachable``. As in Consul, removing the last server also removes the datacenter.
    """
    wanted = name.lower()
    if (row := rows.get(wanted)) is not None:
        return _tombstone(row)
    for row in rows.values():
        others = tuple(item for item in row.servers if peer_name(item.name, row.name).lower() != wanted)
        if others == row.servers:
            continue
        if row.key in reachable:
            raise Refused(
                f"datacenter {row.name} is reachable, and maintains its own list of servers: remove the server "
                f"there, or remove the whole datacenter with lictor force-leave -wan {row.name}",
                http_status=409,
            )
        return replace(row, servers=others) if others else _tombstone(row)
    advice = (
        f"to remove {own} itself, run this in another datacenter; to remove one of its servers, omit -wan"
        if own.lower() in (wanted, wanted.rpartition(".")[2])
        else "`lictor members -wan` lists the servers of all datacenters"
    )
    raise Refused(f"agent: No node found with name {name[:300]!r}: {advice}", http_status=500)


def _tombstone(link: Link) -> Link:
    return link if link.removed else replace(link, generation=link.generation + 1, removed=True)


def removed_error(name: str, *, is_caller: bool = True) -> Refused:
    """Return the error for a datacenter that was removed. Only the caller's own removal has a reason code."""
    return Refused(
        f"datacenter {name} was removed from the federation: to add it again, run lictor join -wan ADDRESS",
        reason=REMOVED if is_caller else "",
        http_status=409,
    )
