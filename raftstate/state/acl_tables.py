"""ACL tables: tokens, roles and policies, indexed by ID, name and secret."""

from collections.abc import Iterable
from typing import override

from raftstate.model.rows.acl import Bootstrap, Policy, Role, Token
from raftstate.model.rows.hosts import host_id_in
from raftstate.state.result import ReadResult
from raftstate.state.table import Group, Table, UndoLog

RESOLVED_MAX = 4096


class Tokens(Table[str, Token]):
    """Tokens by accessor id."""

    name, row_type, keyed_by = "tokens", Token, "accessor_id"

    def __init__(self, undo_log: UndoLog) -> None:
        super().__init__(undo_log)
        self.by_secret_hash: dict[str, Token] = {}
        self.by_host_id: dict[str, dict[str, Token]] = {}
        self.resolved: dict[str, tuple[int, ReadResult]] = {}
        """Cache of resolved secrets, each with the index of the last ACL change at the time. Not replicated."""

    @override
    def groups(self, row: Token) -> Iterable[Group[str, Token]]:
        return [(self.by_host_id, host_id_in(row.accessor_id))]

    @override
    def reindex(self, key: str, old: Token | None, new: Token | None) -> None:
        super().reindex(key, old, new)
        if old is not None:
            self.by_secret_hash.pop(old.secret_hash, None)
        if new is not None and new.secret_hash:
            self.by_secret_hash[new.secret_hash] = new

    def cache(self, secret_hash: str, index: int, result: ReadResult) -> None:
        """Cache the result for a secret, evicting the oldest if the cache is full."""
        self.resolved.pop(secret_hash, None)
        if len(self.resolved) >= RESOLVED_MAX:
            del self.resolved[next(iter(self.resolved))]
        self.resolved[secret_hash] = index, result


class NamedRows[Named: (Policy, Role)](Table[str, Named]):
    """Rows by id, and by name."""

    def __init__(self, undo_log: UndoLog) -> None:
        super().__init__(undo_log)
        self.by_name: dict[str, Named] = {}

    @override
    def reindex(self, key: str, old: Named | None, new: Named | None) -> None:
        if old is not None:
            self.by_name.pop(old.name, None)
        if new is not None:
            self.by_name[new.name] = new


class Policies(NamedRows[Policy]):
    """Policies by id and name."""

    name, row_type = "acl-policies", Policy


class Roles(NamedRows[Role]):
    """Roles by id and name."""

    name, row_type = "acl-roles", Role


class Bootstraps(Table[str, Bootstrap]):
    """The record of the ACL bootstrap: at most one row, under ""."""

    name, row_type, keyed_by = "acl-bootstrap", Bootstrap, ""
