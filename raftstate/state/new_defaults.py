"""The changed defaults that apply to this cluster. See `raftstate.model.rows.new_defaults`."""

from raftstate.model.rows.new_defaults import ALL_NAMES, CREATED_BY_0_7, KEY, choices
from raftstate.state import kv
from raftstate.state.commands import KVCas, KVSet
from raftstate.state.config_entries import StoredEntries
from raftstate.state.result import ReadResult
from raftstate.state.step import Step
from raftstate.state.store import Store
from raftstate.state.stored_names import NEW_DEFAULTS_KEY


def record_choices(step: Step) -> None:
    """Record the choices in a ``mesh`` entry that a command has written, so that they outlast the entry."""
    if NEW_DEFAULTS_KEY not in step.marks:
        return
    if chosen := choices(StoredEntries(step.store).lookup("mesh", "mesh")):
        names = sorted(name for name in {*in_effect(step.store).value, *chosen} if chosen.get(name, True))
        kv.kv_set(step, KVSet(KEY, " ".join(names).encode()))


def missing_record(store: Store) -> KVSet | KVCas | None:
    """Return the write that gives a cluster the defaults of the release that created it; None if it has them."""
    if not store.ca_roots.rows:
        return KVSet(KEY, " ".join(ALL_NAMES).encode())
    row = store.kv.rows.get(KEY)
    if row is None or row.value != CREATED_BY_0_7:  # nothing else records which release created a cluster
        return None
    return KVCas(KEY, CREATED_BY_0_7 + b" delete-service-tokens", row.modify_index)


def in_effect(store: Store) -> ReadResult:
    """The recorded names of the defaults that are on. A retired default applies even if it is not among them."""
    recorded = kv.get(store, KEY)
    text = recorded.value.value if recorded.value is not None else None
    return ReadResult(recorded.index, (text or b"").decode(errors="replace").split(), recorded.watch)
