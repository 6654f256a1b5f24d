"""Stores canary rollouts, each together with its entries. The leader makes all decisions: see
`node.server.traffic.canary`."""

from msgspec.structs import replace

from raftstate.model.rows.canary import Canary
from raftstate.state.batch import batch
from raftstate.state.commands import DeleteCanary, SetCanary
from raftstate.state.refusal import CONFLICT, Refused
from raftstate.state.result import ReadResult
from raftstate.state.step import Step, cas_matches
from raftstate.state.store import Store
from raftstate.state.table import Table, in_order

_ALL = ("canaries",)


class Canaries(Table[str, Canary]):
    """Rollouts by service."""

    name, row_type, keyed_by, since_level = "canaries", Canary, "service", 5


def put(step: Step, command: SetCanary) -> bool:
    """Write a rollout and its entries."""
    row = command.canary
    _require_unchanged(step.store, row.service, row.modify_index)
    if command.entries is not None:
        batch(step, command.entries)
        row = replace(row, entries_index=step.index)
    return step.put(step.store.of(Canaries), row, _ALL, ("canary", row.service))


def delete(step: Step, command: DeleteCanary) -> bool:
    """Delete a rollout, and write its entries."""
    _require_unchanged(step.store, command.service, command.cas_index)
    batch(step, command.entries)
    return step.remove(step.store.of(Canaries), command.service, _ALL, deleted=("canary", command.service))


def _require_unchanged(store: Store, service: str, index: int) -> None:
    if not cas_matches(index, store.of(Canaries).rows.get(service)):
        raise Refused(CONFLICT, f"the rollout of {service} has changed meanwhile: repeat the request")


def get(store: Store, service: str) -> ReadResult:
    """A service's rollout, or None."""
    return store.result(store.of(Canaries).rows.get(service), ("canary", service))


def list_all(store: Store) -> ReadResult:
    """All rollouts by service."""
    return store.result(in_order(store.of(Canaries).rows), _ALL)
