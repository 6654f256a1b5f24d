"""Reads the data of a Consul or Lictor cluster, through Consul's HTTP API or from a snapshot file."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from node.api.client.client import ApiClient, quote
from node.api.client.errors import Rejected
from node.api.desired_state.rows import (
    INTENTION,
    KEY,
    POLICY,
    ROLE,
    Row,
    is_builtin,
    key_from_api,
    policy_from_api,
    role_from_api,
)
from node.migration.importing.hidden import HIDDEN_REASON, Visibility
from node.migration.importing.rows import (
    COPY_META,
    METHOD,
    NODE,
    QUERY,
    RULE,
    TOKEN,
    Content,
    Skipped,
    agent_nodes,
    entry_row,
    intention_row,
    method_row,
    name_of,
    node_row,
    query_row,
    rule_row,
    token_row,
)
from raftstate.entries import stored_kinds
from raftstate.entries.kinds import UNSUPPORTED_KINDS
from raftstate.model import reason_codes as reasons

_UNSUPPORTED_STATUSES = (400, 404, 405, 501)
"""The statuses that a cluster returns for an unknown endpoint or entry kind."""
_UNSUPPORTED_REASONS = (reasons.ACLS_DISABLED, reasons.UNKNOWN_KIND, reasons.UNSUPPORTED)
"""Consul also reports an unknown or disabled feature with status 500. Any other such response is a failure."""

Source = ApiClient | Mapping[str, Any]
"""A cluster's API, or its responses by path."""


def read_content(source: Source) -> Content:
    """Return everything that can be imported, and what has to be skipped."""
    content = Content()
    reader = _Reader(source, content)
    if (keys := reader.rows(KEY, "/v1/kv/?recurse")) is not None:
        content.add_rows(KEY, keys, key_from_api)
        content.locked_keys = {row["Key"] for row in keys if row.get("Session")}
    _read_settings(reader, content, with_tokens=True)
    _read_nodes(reader, content)
    return content


def read_settings(source: Source) -> Content:
    """Like `read_content`, without keys, nodes and tokens."""
    content = Content()
    _read_settings(_Reader(source, content), content, with_tokens=False)
    return content


def _read_settings(reader: _Reader, content: Content, *, with_tokens: bool) -> None:
    reader.add_rows(INTENTION, "/v1/connect/intentions", intention_row)
    for kind in stored_kinds():
        reader.add_rows(kind, f"/v1/config/{kind}", entry_row)
    _read_acls(reader, content, with_tokens=with_tokens)
    reader.add_rows(QUERY, "/v1/query", query_row)


def read_unsupported_entries(source: Source) -> list[Skipped]:
    """Return the configuration entries of the kinds that Lictor lacks."""
    reader = _Reader(source, Content())
    return [
        Skipped(kind, name_of(row), reason)
        for kind, reason in UNSUPPORTED_KINDS.items()
        if reason
        for row in reader.rows(kind, f"/v1/config/{kind}") or ()
    ]


def read_unsupported(source: Source) -> list[Skipped]:
    """Return the old cluster's unsupported or silently hidden objects, which `read_content` does not report."""
    reader = _Reader(source, Content())
    skipped = read_unsupported_entries(source)
    if isinstance(source, ApiClient):
        skipped += Visibility(source).hidden_kinds()
    for row in reader.rows("peering", "/v1/peerings") or ():
        reason = "once the peer runs Lictor too, peer again under the same name: lictor peering generate-token"
        skipped.append(Skipped("peering", name_of(row), reason))
    if sessions := reader.rows("session", "/v1/session/list"):
        reason = "clients must create new sessions and acquire their locks again"
        skipped.append(Skipped("session", f"{len(sessions)} of them", reason))
    ca_config = reader.rows("CA", "/v1/connect/ca/configuration")
    if isinstance(ca_config, Mapping) and ca_config.get("Provider"):
        skipped.append(
            Skipped(
                "CA",
                str(ca_config["Provider"]),
                "its key cannot be read through the API; sidecars get certificates from Lictor's own CA",
            )
        )
    return skipped


class _Reader:
    """Reads lists from one cluster, recording unreadable ones in ``content`` as skipped."""

    def __init__(self, source: Source, content: Content) -> None:
        self._source = source
        self._content = content
        self.is_live = isinstance(source, ApiClient)

    def rows(self, kind: str, path: str, name: str = "") -> Any:
        """Return an endpoint's response; None if it is unknown or not readable. ``name``: the object it is about."""
        if not isinstance(self._source, ApiClient):
            return self._source.get(path)
        path, _, query = path.partition("?")
        try:
            response = self._source.get(path, {query: ""} if query else {}, accepted=_UNSUPPORTED_STATUSES)
        except Rejected as error:
            if error.reason not in _UNSUPPORTED_REASONS:
                self._content.add_unreadable(kind, name, f"not readable: {error}")
            return None
        if response.status == 404 and kind == KEY:
            return []  # an empty store returns 404
        if response.status != 200:
            return None
        if response.is_filtered:
            self._content.add_unreadable(kind, "", HIDDEN_REASON)
        return response.json() or []

    def add_rows(self, kind: str, path: str, read: Callable[[Any], Row]) -> None:
        """Add the objects that an endpoint lists."""
        if (rows := self.rows(kind, path)) is not None:
            self._content.add_rows(kind, rows, read)

    def with_details(self, kind: str, rows: Iterable[Any], path: str, field: str) -> Iterator[Any]:
        """Yield the listed objects with the fields that the list omits, which are at ``path`` under their ``field``.

        An object whose details cannot be read is skipped, because importing the rest would remove them here.
        """
        for row in rows:
            errors = len(self._content.skipped)
            if details := self.rows(kind, f"{path}/{quote(row[field])}", name_of(row)):
                yield {**row, **details, field: row[field]}
            elif not self.is_live:  # a snapshot's lists have all fields
                yield row
            elif len(self._content.skipped) == errors:
                self._content.add_unreadable(kind, name_of(row), "it is listed, but its details were not found")


def _read_acls(reader: _Reader, content: Content, *, with_tokens: bool) -> None:
    if (policies := reader.rows(POLICY, "/v1/acl/policies")) is None:
        return
    own = [row for row in policies if not is_builtin(row)]
    content.add_rows(POLICY, reader.with_details(POLICY, own, "/v1/acl/policy", "ID"), policy_from_api)
    reader.add_rows(ROLE, "/v1/acl/roles", role_from_api)
    if with_tokens and (tokens := reader.rows(TOKEN, "/v1/acl/tokens")) is not None:
        whole = [row for row in tokens if not _needs_secret(row)]
        whole += reader.with_details(TOKEN, filter(_needs_secret, tokens), "/v1/acl/token", "AccessorID")
        content.add_rows(TOKEN, whole, token_row)
    if (methods := reader.rows(METHOD, "/v1/acl/auth-methods")) is not None:
        content.add_rows(METHOD, reader.with_details(METHOD, methods, "/v1/acl/auth-method", "Name"), method_row)
    reader.add_rows(RULE, "/v1/acl/binding-rules", rule_row)


def _needs_secret(token: Mapping[str, Any]) -> bool:
    """Whether a token can be imported, but is listed without its secret, as older versions of Consul do."""
    return bool(token.get("AccessorID")) and not token.get("SecretID") and not token.get("AuthMethod")


def _read_nodes(reader: _Reader, content: Content) -> None:
    """Read the nodes that have no agent. Agents register their own nodes and services."""
    nodes = reader.rows(NODE, "/v1/catalog/nodes")
    checks = reader.rows(NODE, "/v1/health/state/any")
    if nodes is None or checks is None:
        return
    if not nodes and reader.is_live:  # a running cluster has at least its servers
        content.skipped.append(Skipped(NODE, "", HIDDEN_REASON))
        return
    content.agents = agent_nodes(checks)
    external = [
        node for node in nodes if node["Node"] not in content.agents and COPY_META not in (node.get("Meta") or {})
    ]

    def read(node: Mapping[str, Any]) -> Row:
        own_checks = [check for check in checks if check["Node"] == node["Node"]]
        return node_row(node, node.get("Services") or (), own_checks)

    content.add_rows(NODE, reader.with_details(NODE, external, "/v1/catalog/node-services", "Node"), read)
