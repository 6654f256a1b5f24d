"""Tables of operator settings: the mesh CA, autopilot and configuration entries."""

from collections.abc import Iterable
from typing import Any, override

from raftstate.entries.affected import references_in
from raftstate.entries.any_case import EntrySpellings
from raftstate.entries.gateway_trust import TrustCompiler
from raftstate.entries.key_material import sanitized
from raftstate.entries.kinds.terminating_gateway import TERMINATING_GATEWAY
from raftstate.entries.listener_plan import ListenerCompiler
from raftstate.model.levels import without_unused_fields
from raftstate.model.rows.autopilot import AutopilotConfig
from raftstate.model.rows.certificates import CAConfig, CARoot, ExternalCaState, Revocation, RevocationKey
from raftstate.model.rows.linked_trust import REVOCATION_ROWS_LEVEL, LinkedRevocation
from raftstate.model.values.name_case import name_key
from raftstate.model.wire import Row
from raftstate.state.recent import RecentChanges
from raftstate.state.revocation_buckets import RevocationBuckets
from raftstate.state.table import Group, Table, UndoLog, ValueTable

CA_CONFIG = "ca-config"
"""Name of the table with the cluster's trust domain."""


class CAConfigs(Table[str, CAConfig]):
    """The CA configuration: one row or none."""

    name, row_type, keyed_by = CA_CONFIG, CAConfig, ""


class CARoots(Table[str, CARoot]):
    """Root certificates by id."""

    name, row_type = "ca-roots", CARoot

    @override
    def digest_input(self, key: str, row: CARoot) -> Any:
        return without_unused_fields(row)


class ExternalCas(Table[str, ExternalCaState]):
    """The state of the external CA: one row or none."""

    name, row_type, keyed_by, since_level = "external-ca", ExternalCaState, "", 3


class SealedKeys(ValueTable[str, bytes]):
    """Encrypted private keys by root ID, kept apart from the roots, so that no query returns one by accident."""

    name, row_type = "ca-sealed-keys", tuple[str, bytes]


class Revocations(Table[RevocationKey, Revocation]):
    """Revoked identities."""

    name, row_type, keyed_by = "revocations", Revocation, "kind service value"

    def __init__(self, undo_log: UndoLog, recent: RecentChanges | None = None) -> None:
        super().__init__(undo_log)
        self._recent = recent or RecentChanges()
        self.published = RevocationBuckets()
        self.expired: dict[RevocationKey, Revocation] = {}
        """Those of certificates that had already expired."""

    @override
    def reindex(self, key: RevocationKey, old: Revocation | None, new: Revocation | None) -> None:
        self._recent.revocations.record(key)
        if old is not None:
            self.published.remove(old.published())
            self.expired.pop(key, None)
        if new is not None:
            self.published.add(new.published())
            if new.is_expired:
                self.expired[key] = new

    @override
    def digest_input(self, key: RevocationKey, row: Revocation) -> Any:
        return without_unused_fields(row)


LinkedRevocationKey = tuple[str, str, str, str]
"""The cluster, and then the `RevocationKey`."""


class LinkedRevocations(Table[LinkedRevocationKey, LinkedRevocation]):
    """The revocations of linked clusters."""

    name, row_type, since_level = "linked-revocations", LinkedRevocation, REVOCATION_ROWS_LEVEL
    keyed_by = "cluster revocation.kind revocation.service revocation.value"

    def __init__(self, undo_log: UndoLog, recent: RecentChanges | None = None) -> None:
        super().__init__(undo_log)
        self._recent = recent or RecentChanges()
        self.by_cluster: dict[str, RevocationBuckets] = {}

    @override
    def reindex(self, key: LinkedRevocationKey, old: LinkedRevocation | None, new: LinkedRevocation | None) -> None:
        self._recent.linked_revocations.record(key)
        cluster = key[0]
        if cluster not in self.by_cluster:
            self.by_cluster[cluster] = RevocationBuckets()
        buckets = self.by_cluster[cluster]
        if old is not None:
            buckets.remove(old.revocation)
        if new is not None:
            buckets.add(new.revocation)
        if not buckets.rows:
            del self.by_cluster[cluster]


class Autopilot(Table[str, AutopilotConfig]):
    """Autopilot's settings: one row or none."""

    name, row_type, keyed_by = "autopilot", AutopilotConfig, ""

    @override
    def digest_input(self, key: str, row: AutopilotConfig) -> Any:
        return without_unused_fields(row)


class ConfigEntry(Row, frozen=True):
    """A configuration entry, which is free-form except for its kind and name."""

    kind: str
    name: str
    entry: dict[str, Any]


class ConfigEntries(Table[tuple[str, str], ConfigEntry]):
    """Configuration entries by (kind, name)."""

    name, row_type, keyed_by = "config-entries", ConfigEntry, "kind name"

    def __init__(self, undo_log: UndoLog) -> None:
        super().__init__(undo_log)
        self.by_kind: dict[str, dict[tuple[str, str], ConfigEntry]] = {}
        self.by_name: dict[str, dict[tuple[str, str], ConfigEntry]] = {}
        """By their names in lower case."""
        self.by_reference: dict[str, dict[tuple[str, str], ConfigEntry]] = {}
        """By the lower-case names of the services on which their validity depends."""
        self.by_external: dict[str, dict[tuple[str, str], ConfigEntry]] = {}
        """``terminating-gateway`` entries, indexed by the lower-case names of their services, including ``*``."""
        self.with_destination: dict[str, dict[tuple[str, str], ConfigEntry]] = {}
        """The entries that have a ``Destination``, by kind."""
        self.spellings = EntrySpellings()
        self.listeners = ListenerCompiler()
        """Caches the parts of gateway plans. It is not replicated state: only queries use it."""
        self.trust = TrustCompiler()
        """Caches the parts of the ``gateway.trust`` query. It is not replicated state either."""
        self.sanitized: dict[tuple[str, str], dict[str, Any]] = {}
        """The readable form of entries that an older release stored with a private key or with malformed PEM."""

    def readable(self, row: ConfigEntry) -> dict[str, Any]:
        """Return a row's entry as queries return it."""
        return self.sanitized.get((row.kind, row.name), row.entry)

    @override
    def reindex(self, key: tuple[str, str], old: ConfigEntry | None, new: ConfigEntry | None) -> None:
        super().reindex(key, old, new)
        if old is None or new is None:
            self.spellings.record(key, exists=new is not None)
        self.sanitized.pop(key, None)
        if new is not None and (entry := sanitized(new.kind, new.entry)) != new.entry:
            self.sanitized[key] = entry

    @override
    def groups(self, row: ConfigEntry) -> Iterable[Group[tuple[str, str], ConfigEntry]]:
        yield self.by_kind, row.kind
        yield self.by_name, name_key(row.name)
        for name in references_in(row.kind, row.entry):
            yield self.by_reference, name_key(name)
        if row.entry.get("Destination"):
            yield self.with_destination, row.kind
        if row.kind == TERMINATING_GATEWAY.name:
            for name in {name_key(str(item.get("Name", ""))) for item in row.entry.get("Services") or ()}:
                yield self.by_external, name
