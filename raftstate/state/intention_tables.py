"""The table of intentions."""

from collections.abc import Iterable
from typing import Any, override

from raftstate.model.levels import without_unused_fields
from raftstate.model.rows.intention import Intention, needs_http
from raftstate.model.values.name_case import name_key
from raftstate.state.changes import WatchKey, folded
from raftstate.state.table import Group, Table, UndoLog

IntentionKey = tuple[str, str, str, str]
"""(source service, source name, destination service, destination name).

If a name refers to a single instance, the service field holds that instance's service. Otherwise it is empty,
except for a source in a peer (`Intention.source_scope`).
"""


def intention_key(row: Intention) -> IntentionKey:
    """Return an intention's key: there is one intention for a pair of source and destination."""
    return row.source_scope, row.source_name, row.destination_service, row.destination_name


def intention_watch_keys(key: IntentionKey) -> list[WatchKey]:
    """Return an intention's watch keys.

    The source and the destination each contribute one key if they name a service. If they name an instance, they
    contribute two: one for that instance, and one for all instances of its service.
    """
    keys: list[WatchKey] = []
    for family, service, name in (("intention-source", *key[:2]), ("intention-destination", *key[2:])):
        keys.extend([(family, service, name), (family, service, "*")] if service else [(family, name)])
    return list(dict.fromkeys(keys))  # both keys of a peer's wildcard source are the same


class Intentions(Table[IntentionKey, Intention]):
    """Intentions by source and destination."""

    name, row_type, keyed_by = (
        "intentions",
        Intention,
        "source_scope source_name destination_service destination_name",
    )

    def __init__(self, undo_log: UndoLog) -> None:
        super().__init__(undo_log)
        self.by_id: dict[str, Intention] = {}
        self.by_watch: dict[WatchKey, dict[IntentionKey, Intention]] = {}
        self.by_folded_watch: dict[WatchKey, dict[IntentionKey, Intention]] = {}
        """Like ``by_watch``, with all spellings of a name in one group."""
        self.by_names: dict[tuple[str, str], dict[IntentionKey, Intention]] = {}
        """Intentions by (source name, destination name), ignoring the two service fields."""
        self.needing_http: dict[str, dict[IntentionKey, Intention]] = {}
        """The intentions with permissions or a JWT, by their destination service in lower case."""
        self.listing: tuple[Intention, ...] | None = None
        """The cached result of ``intentions.list``, until a row changes."""
        self.entries: tuple[object, list[dict[str, Any]]] | None = None
        """The cached list of ``service-intentions`` entries, after the version of all else that it depends on."""

    @override
    def digest_input(self, key: IntentionKey, row: Intention) -> Any:
        return without_unused_fields(row, since_level=2)  # 0.3.0 includes the unused fields of level 1

    @override
    def groups(self, row: Intention) -> Iterable[Group[IntentionKey, Intention]]:
        for watch in intention_watch_keys(intention_key(row)):
            yield self.by_watch, watch
            yield self.by_folded_watch, folded(watch)
        yield self.by_names, (row.source_name, row.destination_name)
        if needs_http(row):
            yield self.needing_http, name_key(row.destination_service or row.destination_name)

    @override
    def reindex(self, key: IntentionKey, old: Intention | None, new: Intention | None) -> None:
        super().reindex(key, old, new)
        self.listing = None
        self.entries = None
        if old is not None:
            self.by_id.pop(old.id, None)
        if new is not None:
            self.by_id[new.id] = new
