"""Every field of the state that is sealed under the cluster key, and the command that replaces their ciphertexts.

A key rotation seals exactly the fields in `SEALED_FIELDS` again. A field that is missing here becomes unreadable when
its key is retired, so ``tests/unit/raftstate/state/test_sealed.py`` compares the list with the tables' row types.
"""

import base64
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple, override

import msgspec
from msgspec.structs import replace

from raftstate.entries import key_material
from raftstate.entries.kinds.acme_certificate import ACME_CERTIFICATE
from raftstate.entries.kinds.certificates import INLINE_CERTIFICATE, SEALED
from raftstate.model.rows import cluster_keys as names
from raftstate.model.rows.acme import certificate_key_name
from raftstate.state.acl import ACL
from raftstate.state.acl_tables import Tokens
from raftstate.state.acme_certificates import CERTIFICATES, AcmeAccounts, AcmeCertificates
from raftstate.state.auth_methods import METHODS, AuthMethods
from raftstate.state.changes import WatchKey
from raftstate.state.commands import Reseal
from raftstate.state.hosts import JOIN_TOKENS, JoinTokens
from raftstate.state.kv_tables import Entries
from raftstate.state.migration_tables import MigrationJobs
from raftstate.state.prepared_queries import QUERIES, PreparedQueries
from raftstate.state.setting_tables import ConfigEntries, ExternalCas, SealedKeys
from raftstate.state.step import Step
from raftstate.state.store import Store
from raftstate.state.table import Table

Change = Callable[[bytes], bytes]


class SealedField(msgspec.Struct, frozen=True):
    """A field of a table's rows. A row is identified by a string: its key."""

    kind: str
    """What users call these secrets. `Reseal` commands contain it, so it must not change."""
    table: type[Table[Any, Any]]
    field: str
    """Empty if the row itself is the ciphertext."""
    watch: Callable[[Any], Iterable[WatchKey]]
    """Returns the watch keys of the queries that return a row."""
    name: Callable[[str], str] = str
    """Returns the name under which a row's secret is sealed, given the row's ID."""
    is_ca_key: bool = False
    """Whether `node.security.ca.sealing` seals it, and not `node.server.backend.token_secrets`."""
    only: str = ""
    """The ID of the only row that is sealed."""

    def ids(self, table: Table[Any, Any]) -> list[str]:
        return [self.only] if self.only else list(table.rows)

    def key(self, id: str) -> Any:
        return id

    def changed(self, row: Any, change: Change) -> Any:
        """Return a row with ``change`` applied to its ciphertexts."""
        if not self.field:
            return change(row)
        data = getattr(row, self.field)
        return replace(row, **{self.field: change(data)}) if data else row


class SealedEntryField(SealedField, frozen=True):
    """The `key_material.SECRET_FIELDS` of one kind of configuration entry, which are text."""

    @override
    def ids(self, table: Any) -> list[str]:
        return [name for _, name in table.by_kind.get(self.kind, ())]

    @override
    def key(self, id: str) -> Any:
        return self.kind, id

    @override
    def changed(self, row: Any, change: Change) -> Any:
        def change_text(text: str) -> str:
            try:
                data = base64.b64decode(text.removeprefix(SEALED), validate=True) if text.startswith(SEALED) else b""
            except ValueError:
                return text
            return SEALED + base64.b64encode(change(data)).decode() if data else text

        return replace(row, entry=key_material.with_secret(row.kind, row.entry, change_text))


def _token_watch(row: Any) -> Iterable[WatchKey]:
    return ACL, ("tokens",), ("token", row.accessor_id), ("token-secret", row.secret_hash)


def _entry_watch(row: Any) -> Iterable[WatchKey]:
    return ("config", row.kind, row.name), ("config-kind", row.kind), ("config-all",)


SEALED_FIELDS = (
    SealedField("mesh CA key", SealedKeys, "", lambda _: [("ca-keys",)], is_ca_key=True),
    SealedField(
        "node CA key", Entries, "value", lambda _: (), lambda _: names.NODE_CA_NAME, True, only=names.NODE_CA_KEY
    ),
    SealedField("Vault credentials", ExternalCas, "sealed_vault", lambda _: (), lambda _: names.VAULT_NAME),
    SealedField("next mesh CA key", ExternalCas, "sealed_next_key", lambda _: (), lambda _: names.NEXT_ROOT_NAME),
    SealedField("migration access", MigrationJobs, "sealed_access", lambda _: (), lambda _: names.MIGRATION_NAME),
    SealedField("ACL token", Tokens, "sealed_secret", _token_watch),
    SealedField("prepared query", PreparedQueries, "sealed_token", lambda _: [QUERIES], names.query_secret_name),
    SealedField("auth method", AuthMethods, "sealed_secret", lambda _: [METHODS], names.auth_method_secret_name),
    SealedField("join token", JoinTokens, "sealed_secret", lambda _: [JOIN_TOKENS], names.join_token_secret_name),
    SealedField("ACME key", AcmeCertificates, "sealed_key", lambda _: [CERTIFICATES], certificate_key_name),
    SealedField("ACME account", AcmeAccounts, "sealed_key", lambda _: [("acme-accounts",)]),
    SealedEntryField(INLINE_CERTIFICATE.name, ConfigEntries, "entry", _entry_watch, names.certificate_secret_name),
    SealedEntryField(ACME_CERTIFICATE.name, ConfigEntries, "entry", _entry_watch, names.account_secret_name),
)
_BY_KIND = {field.kind: field for field in SEALED_FIELDS}


class SealedValue(NamedTuple):
    """One ciphertext in the state."""

    field: SealedField
    id: str
    data: bytes
    create_index: int


def _table(store: Store, field: SealedField) -> Table[Any, Any]:
    return next(table for table in store.tables() if type(table) is field.table)


def sealed_values(store: Store) -> Iterator[SealedValue]:
    """Yield every ciphertext. The store may change meanwhile."""
    found: list[bytes] = []

    def collect(data: bytes) -> bytes:
        found.append(data)
        return data

    for field in SEALED_FIELDS:
        table = _table(store, field)
        for id in field.ids(table):
            if (row := table.rows.get(field.key(id))) is not None:
                field.changed(row, collect)
                while found:
                    yield SealedValue(field, id, found.pop(), getattr(row, "create_index", 0))


def reseal(step: Step, command: Reseal) -> int:
    """Replace the ciphertexts that are still stored; return how many."""
    known = (value for value in command.values if value[0] in _BY_KIND)
    return sum(_replace(step, _BY_KIND[kind], id, old, new) for kind, id, old, new in known)


def _replace(step: Step, field: SealedField, id: str, old: bytes, new: bytes) -> bool:
    table, key = _table(step.store, field), field.key(id)
    row = table.rows.get(key)
    if row is None or field.only not in ("", id):
        return False
    changed = field.changed(row, lambda data: new if data == old else data)
    if changed == row:
        return False
    table.put(key, replace(changed, modify_index=step.index) if field.field else changed)
    for watch_key in field.watch(row):
        step.touch(*watch_key)
    if field.table is Entries:
        step.touched.add(("kv", id))
    return True
