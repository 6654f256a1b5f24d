"""Copies Consul's settings to Lictor: ACLs, intentions, configuration entries, prepared queries and CA roots."""

from node.api.client.client import ROUTES, ApiClient
from node.api.client.errors import Rejected
from node.api.client.subjects.intentions import INTENTIONS_PATH
from node.backend.protocol.migration_rpcs import MigrationStatus
from node.migration.clusters import Lictor
from node.migration.errors import MigrationError
from node.migration.importing.importer import Importer
from node.migration.importing.plan import History
from node.migration.importing.read import read_settings, read_unsupported_entries
from node.migration.mirror.tokens import copy_tokens
from node.migration.mirror.trust import read_roots, trust_command
from raftstate.model import reason_codes as reasons
from raftstate.model.rows.migration import Migration


def settings_paths(consul: ApiClient, status: MigrationStatus) -> tuple[str, ...]:
    """Return the lists of Consul's settings."""
    with_intentions = bool(_index_of(consul, INTENTIONS_PATH))
    return all_settings_paths(status, with_intentions=with_intentions)


def all_settings_paths(status: MigrationStatus, *, with_intentions: bool = True) -> tuple[str, ...]:
    """Like `settings_paths`, without asking Consul.

    The indexes of these lists reveal a change. All kinds of configuration entries share one index.
    """
    paths = (ROUTES.queries.all().path, ROUTES.config.entries("proxy-defaults").path)
    intentions = (INTENTIONS_PATH,) if with_intentions else ()
    acls = _acl_paths() if status.acl_default_policy else ()
    return (*intentions, *paths, *acls)


def _acl_paths() -> tuple[str, ...]:
    acl = ROUTES.acl
    return tuple(
        kind.all().path for kind in (acl.policies, acl.roles, acl.auth_methods, acl.binding_rules, acl.tokens)
    )


def _index_of(consul: ApiClient, path: str) -> str:
    """Return a list's index. It is empty for intentions if the mesh is off, because newer versions reject them."""
    try:
        return consul.get(path).headers["X-Consul-Index"]
    except Rejected as error:
        if path != INTENTIONS_PATH or error.reason != reasons.UNSUPPORTED:
            raise
        return ""


class SettingsMirror:
    """Runs the rounds of the settings' mirror. Its memory only saves work, so a new process misses no deletion."""

    def __init__(self, lictor: Lictor) -> None:
        self._lictor = lictor
        self._indexes: dict[str, str] = {}
        """The index of each list in the last round that copied everything."""

    def run(self, consul: ApiClient, status: MigrationStatus, migration: Migration) -> list[str]:
        """Run one round, and return what could not be copied. Raises UserFacingError."""
        consul = consul.copy_with(query={"consistent": ""})
        indexes = {path: _index_of(consul, path) for path in all_settings_paths(status)}
        changed = {path for path, index in indexes.items() if index != self._indexes.get(path)}
        problems = []
        if changed - {consul.acl.tokens.all().path}:
            problems += self._import(consul, migration, exact_ids=status.is_delegated)
        if not changed.isdisjoint(_acl_paths()):
            problems += copy_tokens(consul, self._lictor)
        if not problems:
            self._indexes = indexes
        if migration.root_ids:
            roots = read_roots(consul)
            if tuple(root.id for root in roots) != migration.root_ids:
                self._lictor.write(trust_command(consul, self._lictor, roots))
        return problems

    def _import(self, consul: ApiClient, migration: Migration, *, exact_ids: bool) -> list[str]:
        destination = self._lictor.api.copy_with(before_write=self._require_migration)
        copies = frozenset(read_settings(destination).listed.difference(migration.own_objects))
        history = History(copies)
        report = Importer(
            consul, destination, prune=True, exact_ids=exact_ids, read=read_settings, history=history
        ).run()
        return [str(item) for item in (*report.skipped, *read_unsupported_entries(consul))]

    def _require_migration(self) -> None:
        if self._lictor.status().migration is None:
            raise MigrationError("the migration has ended")
