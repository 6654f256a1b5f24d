"""Writes the changes of an import: in transactions if the API supports them, otherwise one by one."""

import uuid
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import count
from typing import Any

from node.api.client.client import ApiClient
from node.api.client.errors import Rejected
from node.api.desired_state.batches import split_batches
from node.api.desired_state.plan import DELETE, Change, batch_body
from node.api.desired_state.rows import KEY, POLICY, Row, batch_operation
from node.migration.importing.renames import Renames, renamed
from node.migration.importing.rows import (
    KINDS_WITH_IDS,
    METHOD,
    NODE,
    QUERY,
    RULE,
    TOKEN,
    Skipped,
    key_of,
    node_writes,
)
from node.migration.importing.shared_jwt import shared_jwt_changes
from raftstate.model.rows.acl import ANONYMOUS_ID
from raftstate.model.rows.migration import IMPORTED_ID_HEADER
from raftstate.model.values.name_case import name_key
from raftstate.model.values.operations import IMPORT_PREFIX
lazy from node.api.client.subjects.acl import AclObjects
lazy from node.api.client.subjects.queries import Queries

_SINGLE_KINDS = (NODE, TOKEN, QUERY, METHOD, RULE)
"""The kinds that are written one by one."""
_CONFLICT = 409
_TOO_LARGE = 413


def write_changes(api: ApiClient, changes: Sequence[Change]) -> list[Skipped]:
    """Write the changes. Returns those that the cluster rejected, with its error messages."""
    api = _importing(api)
    rejected: list[Skipped] = []
    batched = [item for item in changes if item.row.kind not in (*_SINGLE_KINDS, KEY)]
    for group in (batched, shared_jwt_changes(batched), [item for item in changes if item.row.kind == KEY]):
        for batch in split_batches(group):
            rejected += _write_batch(api, batch)
    for change in _replaced_first(changes):
        if change.row.kind in _SINGLE_KINDS:
            try:
                _write_single(api, change)
            except Rejected as error:
                rejected.append(_rejection(change, error))
    return rejected


def _replaced_first(changes: Sequence[Change]) -> list[Change]:
    """Move the deletions to the front that make room for a new object.

    That may have the secret, the name or the ID of a deleted one. A node's write would go to its other spelling.
    """
    written_nodes = {name_key(item.row.name) for item in changes if item.row.kind == NODE and item.sign != DELETE}

    def makes_room(row: Row) -> bool:
        return name_key(row.name) in written_nodes if row.kind == NODE else row.kind in (TOKEN, *KINDS_WITH_IDS)

    return sorted(changes, key=lambda item: item.sign != DELETE or not makes_room(item.row))


def _importing(api: ApiClient) -> ApiClient:
    """Return a client whose writes the history records as its starting point."""
    writer = api.copy_with()
    writer.request_ids = (IMPORT_PREFIX + uuid.uuid4().hex for _ in count())
    return writer


def write_node(api: ApiClient, before: Row | None, after: Row) -> None:
    """Bring a node, with its instances and checks, to the desired state."""
    for path, body in node_writes(before, after):
        api.put(path, body)


def write_renames(api: ApiClient, existing: Iterable[Row], renames: Renames) -> None:
    """Rename policies and roles in one transaction, via temporary names so that two can swap. Raises Rejected."""
    rows = [row for row in existing if key_of(row) in renames]
    rows.sort(key=lambda row: row.kind == POLICY)  # roles link to the policies' current names
    steps = [{"Index": row.index, **batch_operation(replace(row, name=str(uuid.uuid4())))} for row in rows]
    steps += [batch_operation(renamed(row, renames)) for row in reversed(rows)]
    _importing(api).config.apply_batch(steps)


def _write_batch(api: ApiClient, batch: list[Change]) -> list[Skipped]:
    """Write rows as a batch. If that is rejected, write them one by one, so that only invalid ones are skipped."""
    try:
        api.config.apply_batch(batch_body(batch))
    except Rejected as error:
        if error.status in (401, 403) or len(batch) == 1:
            return [_rejection(change, error) for change in batch]
        return [skipped for change in batch for skipped in _write_batch(api, [change])]
    return []


def _rejection(change: Change, error: Rejected) -> Skipped:
    text = str(error)
    if error.status == _CONFLICT and change.row.kind != NODE:  # nodes are written without check-and-set
        text = f"it has changed here since it was read: import again ({text})"
    if error.status == _TOO_LARGE:
        text += "; see [limits] in the servers' cluster.toml"
    return Skipped(change.row.kind, change.row.name, text, failed=True)


def _write_single(api: ApiClient, change: Change) -> None:
    before = change.before
    after = change.after
    row = change.row
    if row.kind == NODE:
        if after is not None:
            write_node(api, before, after)
        elif _has_exact_name(api, row.name):  # deregistration ignores case, so it could remove a renamed node
            api.catalog.deregister(row.name)
        return
    if row.kind == TOKEN and before is not None and (after is None or _is_recreated(before, after)):
        if before.fields.get("SecretID") == api.token:
            raise Rejected("it was deleted in Consul, but is still valid here: import with another -token", 400)
        if after is not None:
            _recreate_token(api, before, after)
            return
    if before is None and row.kind in KINDS_WITH_IDS:
        _create_with_id(api, row)
        return
    objects = _objects(api, row.kind)
    id = row.id if before is None else before.id or before.name
    if after is None:
        objects.delete(id)
    elif before is not None or row.id == ANONYMOUS_ID:  # the anonymous token always exists
        objects.update(id, _request_body(after))
    else:
        objects.create(_request_body(after))


def _objects(api: ApiClient, kind: str) -> AclObjects[Any] | Queries:
    if kind == QUERY:
        return api.queries
    objects: dict[str, AclObjects[Any]] = {
        TOKEN: api.acl.tokens,
        METHOD: api.acl.auth_methods,
        RULE: api.acl.binding_rules,
    }
    return objects[kind]


def _create_with_id(api: ApiClient, row: Row) -> None:
    """Create a query or binding rule. Without ``acl:write``, it gets a new ID."""
    if row.id:
        api = _importing(api.copy_with(headers=api.headers | {IMPORTED_ID_HEADER: row.id}))
    _objects(api, row.kind).create(_request_body(row))


def _has_exact_name(api: ApiClient, node: str) -> bool:
    """Whether a node is registered under this name, in this case."""
    found = api.catalog.node(node).fetch()
    return found is not None and found["Node"]["Node"] == node


def _recreate_token(api: ApiClient, before: Row, after: Row) -> None:
    """Replace a token. If the new one is rejected, the old one stays deleted, as it is in Consul."""
    api.acl.tokens.delete(before.id)
    try:
        api.acl.tokens.create(_request_body(after))
    except Rejected as error:
        text = f"it was deleted here, as in Consul, but its replacement was rejected: {error}"
        raise Rejected(text, error.status) from None


def _is_recreated(before: Row, after: Row) -> bool:
    """Whether a token was deleted and created again with the same accessor ID: its immutable fields differ."""
    return any(before.fields.get(name) != after.fields.get(name) for name in ("SecretID", "Local", "ExpirationTime"))


def _request_body(row: Row) -> dict[str, Any]:
    if row.kind == RULE:
        return row.fields
    if row.kind != TOKEN:
        return {"Name": row.name, **row.fields}
    links = {name: [{"Name": item} for item in row.fields.get(name, ())] for name in ("Policies", "Roles")}
    return {**row.fields, **links, "AccessorID": row.id}
