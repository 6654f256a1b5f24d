"""Commands and queries for peerings. Only servers write them, and they are never replicated to other datacenters."""

from typing import Any, override

from msgspec.structs import replace

from raftstate.model.levels import without_unused_fields
from raftstate.model.rows.peering import OLDER_RELEASE, PEERINGS_MAX, Peering, peering_problem
from raftstate.state.commands import DeletePeering, ForgetPeering, SetPeering
from raftstate.state.refusal import INVALID, TOO_LARGE, Refused
from raftstate.state.result import ReadResult
from raftstate.state.step import Step, cas_matches
from raftstate.state.store import Store
from raftstate.state.table import Table, in_order

PEERINGS = ("peerings",)
"""The watch key that every change of a peering triggers."""


class _PeeringTable(Table[str, Peering]):
    @override
    def digest_input(self, key: str, row: Peering) -> Any:
        return without_unused_fields(row)


class Peerings(_PeeringTable):
    """Peerings by name."""

    name, row_type, keyed_by, since_level = "peerings", Peering, "name", 2


class DeletedPeerings(_PeeringTable):
    """Tombstones by ID. A tombstone's link serves only to tell the peer that the peering was deleted."""

    name, row_type, keyed_by, since_level = "deleted-peerings", Peering, "id", 2


def put(step: Step, command: SetPeering) -> bool:
    """Write a peering, subject to ``cas_index``."""
    table, peering = step.store.of(Peerings), command.peering
    if problem := peering_problem(peering):
        raise Refused(INVALID, problem)
    old = table.rows.get(peering.name)
    if not cas_matches(command.cas_index, old):
        return False
    if old is None and len(table.rows) >= PEERINGS_MAX:
        raise Refused(TOO_LARGE, f"a cluster has at most {PEERINGS_MAX} peerings: delete one first")
    is_new_trust = peering.is_established and not (
        old is not None and old.is_established and old.trust_domain == peering.trust_domain
    )
    if is_new_trust and (problem := trust_domain_conflict(step.store, peering.name, peering.trust_domain)):
        raise Refused(INVALID, problem)
    if old is not None and _only_identifies(old, peering):  # an upgrade must not look like an edit of the peering
        table.put(old.name, replace(old, incarnations=peering.incarnations))
        step.touch(*PEERINGS)
    else:
        step.put(table, peering, PEERINGS)
    return True


def _only_identifies(old: Peering, new: Peering) -> bool:
    """Whether a write only records the peer's first cluster ID, which the API does not show."""
    is_first = old.incarnations in ((), (OLDER_RELEASE,)) and new.incarnations != old.incarnations
    unchanged = replace(
        new, incarnations=old.incarnations, create_index=old.create_index, modify_index=old.modify_index
    )
    return is_first and unchanged == old


def trust_domain_conflict(store: Store, name: str, trust_domain: str) -> str:
    """Return why the peer ``name`` cannot have this trust domain, or an empty string.

    A caller's trust domain determines which peer it is from, so no two peers may share one.
    """
    domain = trust_domain.lower()
    for other in in_order(store.of(Peerings).rows):
        if other.name != name and other.is_established and other.trust_domain.lower() == domain:
            return f"the two clusters are already peered (trust domain {trust_domain}): delete that peering first"
    return ""


def delete(step: Step, command: DeletePeering) -> bool:
    """Delete a peering. If the peer has to be told, leave a tombstone."""
    table, tombstones = step.store.of(Peerings), step.store.of(DeletedPeerings)
    old = table.rows.get(command.name)
    if old is not None and old.is_established:
        if len(tombstones.rows) >= PEERINGS_MAX:
            step.remove(tombstones, min(in_order(tombstones.rows), key=lambda row: row.modify_index).id)
        step.put(tombstones, replace(old, meta={}, secret_hash="", deleted_at=max(1, command.deleted_at)))
    return step.remove(table, command.name, PEERINGS)


def forget(step: Step, command: ForgetPeering) -> bool:
    """Delete a tombstone."""
    return step.remove(step.store.of(DeletedPeerings), command.id, PEERINGS)


def get(store: Store, name: str) -> ReadResult:
    """A peering, or None."""
    return store.result(store.of(Peerings).rows.get(name), PEERINGS)


def list_all(store: Store) -> ReadResult:
    """All peerings, sorted by name."""
    return store.result(list(in_order(store.of(Peerings).rows)), PEERINGS)
