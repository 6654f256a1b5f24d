"""Joins between two sides that a removal has separated. Pure.

While they were apart, each side may have removed datacenters that the other still has, or promoted its own primary.
Neither side's history outranks the other's, so such a join is rejected until the operator has decided.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from node.errors import Refused
from node.multicluster.federation.messages import JoinChoices, JoinSide, Membership
from raftstate.model.rows.link import Link
from raftstate.model.rows.replication import Primary


def check_choices(first: JoinSide, second: JoinSide, choices: JoinChoices | None) -> None:
    """Raise Refused (409) unless the choices settle all that the two sides disagree on.

    An automatic join has no choices. Removals spread through it, because its addresses may be out of date.
    """
    is_settled = choices is None or choices.readmit
    problems = [] if is_settled else [*_disputes(first, second), *_disputes(second, first)]
    chosen_primary = "" if choices is None else choices.primary.lower()
    if problem := _primary_problem(first, second, chosen_primary):
        problems.append(problem)
    if problems:
        raise Refused(". ".join(problems), http_status=409)


def readmitted(own: Membership, other: Membership) -> list[Link]:
    """Return the rows that ``own`` must write first, so that the other side's removals do not spread to it."""
    return [replace(link, generation=tombstone.generation + 1) for link, tombstone in _threatened(own, other)]


def must_outrank(own: JoinSide, other: JoinSide, choices: JoinChoices) -> bool:
    """Whether ``own`` was chosen as the primary, and must make the other side follow it."""
    return _is_chosen(own, choices.primary.lower()) and _are_rivals(own.primary, other.primary)


def _is_chosen(side: JoinSide, chosen: str) -> bool:
    return chosen == side.primary.datacenter == side.membership.own.key


def _members(side: Membership) -> dict[str, str]:
    """Return the cluster ID of each datacenter on one side."""
    return {link.key: link.cluster_id for link in (side.own, *side.links) if not link.removed}


def _are_linked(first: Membership, second: Membership) -> bool:
    """Whether the sides are one federation already, whose views only differ until the next update."""
    return second.own.key in _members(first) and first.own.key in _members(second)


def _threatened(own: Membership, other: Membership) -> Iterator[tuple[Link, Link]]:
    """Yield each link of ``own`` that a tombstone of ``other`` would replace, with that tombstone."""
    tombstones = {link.key: link for link in other.links if link.removed}
    for link in () if _are_linked(own, other) else own.links:
        tombstone = tombstones.get(link.key)
        if tombstone is not None and not link.removed and tombstone.generation > link.generation:
            yield link, tombstone


def _disputes(own: JoinSide, other: JoinSide) -> Iterator[str]:
    keeper = own.membership.own.name
    remover = other.membership.own.name
    for link, tombstone in _threatened(own.membership, other.membership):
        if link.cluster_id == tombstone.cluster_id:
            yield (
                f"{remover} has removed {link.name}, which {keeper} is still federated with. To keep {link.name}, "
                f"repeat the join with -readmit; to remove it, first run in {keeper}: lictor force-leave -wan "
                f"{link.name}"
            )


def _were_separated(first: Membership, second: Membership) -> bool:
    """Whether the sides have no member in common, or one has removed a member of the other."""
    has_removed = any(
        link.removed and _members(other).get(link.key) == link.cluster_id
        for own, other in ((first, second), (second, first))
        for link in own.links
    )
    is_disjoint = _members(first).items().isdisjoint(_members(second).items())
    return not _are_linked(first, second) and (has_removed or is_disjoint)


def _is_replacement(own: Membership, other: Membership) -> bool:
    """Whether ``own`` is a single, rebuilt datacenter, whose previous cluster ``other`` has removed."""
    previous = (link for link in other.links if link.removed and link.key == own.own.key)
    return len(_members(own)) == 1 and any(link.cluster_id != own.own.cluster_id for link in previous)


def _are_rivals(first: Primary, second: Primary) -> bool:
    return first.origin == second.origin and first.datacenter != second.datacenter


def _would_be_overwritten(low: JoinSide, high: JoinSide) -> bool:
    """Whether the side with the older primary may have writes that the operator wants to keep."""
    own = low.membership
    other = high.membership
    return low.primary.datacenter in _members(own) and _were_separated(own, other) and not _is_replacement(own, other)


def _acl_problem(chosen: Link, other: Membership) -> str:
    """Anyone can write to a datacenter without ACLs, so its objects must not replace those of one with ACLs."""
    protected = [link.name for link in (other.own, *other.links) if link.acl_enabled and not link.removed]
    if chosen.acl_enabled or not protected:
        return ""
    return (
        f"-primary {chosen.name} cannot be chosen, because ACLs are enabled in {protected[0]} but not in "
        f"{chosen.name}: choose the other primary, or enable them in {chosen.name} first"
    )


def _primary_problem(first: JoinSide, second: JoinSide, chosen: str) -> str:
    low, high = sorted((first, second), key=lambda side: side.primary.rank)
    older = low.primary.datacenter
    newer = high.primary.datacenter
    if not _are_rivals(low.primary, high.primary):
        if not chosen or chosen == older == newer:
            return ""
        return (
            f"-primary {chosen[:64]} does not apply: it only chooses between two primaries after a promotion. "
            "Join without it; to change the primary, see `lictor operator federation promote`"
        )
    for winner, loser in ((low, high), (high, low)):
        if _is_chosen(winner, chosen):
            return _acl_problem(winner.membership.own, loser.membership)
    if not (chosen or _would_be_overwritten(low, high)):
        return ""
    wrong_choice = f"-primary {chosen[:64]} cannot be chosen in this join. " if chosen else ""
    return (
        f"{wrong_choice}{newer} and {older} have each been a primary since they were separated, and the join "
        "overwrites one side's ACLs, configuration entries and intentions. Choose those to keep: run "
        f"`lictor join -wan` with -primary {newer} or -primary {older}, either on a server of that datacenter or "
        "with the address of one"
    )
