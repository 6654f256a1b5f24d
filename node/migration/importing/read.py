"""Reads the data of a Consul or Lictor cluster, through Consul's HTTP API or from a snapshot file."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from node.api.client.client import ROUTES, ApiClient
from node.api.client.errors import Rejected
from node.api.client.subject import Read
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
    with_builtin_names,
)
from raftstate.acl.rules import problem_of
from raftstate.acl.templates import MANAGEMENT_RULES, READ_ONLY_RULES
from raftstate.entries import stored_kinds
from raftstate.entries.kinds import UNSUPPORTED_KINDS
from raftstate.model import reason_codes as reasons
from raftstate.model.rows.acl import BUILTIN_NAMES, READ_ONLY_ID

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
    if (keys := reader.rows(KEY, reader.api.kv.entries("", recurse=True))) is not None:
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


def read_acls(source: Source) -> Content:
    """Like `read_content`, with only the ACL objects."""
    content = Content()
    _read_acls(_Reader(source, content), content, with_tokens=True)
    return content


def _read_settings(reader: _Reader, content: Content, *, with_tokens: bool) -> None:
    reader.add_rows(INTENTION, reader.api.intentions.all(), intention_row)
    for kind in stored_kinds():
        reader.add_rows(kind, reader.api.config.entries(kind), entry_row)
    _read_acls(reader, content, with_tokens=with_tokens)
    reader.add_rows(QUERY, reader.api.queries.all(), query_row)


def read_unsupported_entries(source: Source) -> list[Skipped]:
    """Return the configuration entries of the kinds that Lictor lacks."""
    reader = _Reader(source, Content())
    return [
        Skipped(kind, name_of(row), reason)
        for kind, reason in UNSUPPORTED_KINDS.items()
        if reason
        for row in reader.rows(kind, reader.api.config.entries(kind)) or ()
    ]


def read_unsupported(source: Source) -> list[Skipped]:
    """Return the old cluster's unsupported or silently hidden objects, which `read_content` does not report."""
    reader = _Reader(source, Content())
    skipped = read_unsupported_entries(source)
    if isinstance(source, ApiClient):
        skipped += Visibility(source).hidden_kinds()
    for row in reader.rows("peering", reader.api.peerings.all()) or ():
        reason = "once the peer runs Lictor too, peer again under the same name: lictor peering generate-token"
        skipped.append(Skipped("peering", name_of(row), reason))
    if sessions := reader.rows("session", reader.api.sessions.all()):
        reason = "clients must create new sessions and acquire their locks again"
        skipped.append(Skipped("session", f"{len(sessions)} of them", reason))
    ca_config = reader.rows("CA", reader.api.ca.configuration())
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
        self.api = source if isinstance(source, ApiClient) else ROUTES

    def rows(self, kind: str, read: Read[object], name: str = "") -> Any:
        """Return an endpoint's response; None if it is unknown or not readable. ``name``: the object it is about."""
        if not isinstance(self._source, ApiClient):
            return self._source.get("?".join([read.path, *dict(read.params)]))
        try:
            response = read.send(accepted=_UNSUPPORTED_STATUSES)
        except Rejected as error:
            if error.reason not in _UNSUPPORTED_REASONS:
                self._content.add_unreadable(kind, name, f"not readable: {error}")
            return None
        has_no_keys = response.status == 404 and kind == KEY  # the store is empty, or ACLs hide all of it
        if response.status != 200 and not has_no_keys:
            return None
        if response.is_filtered:
            self._content.add_unreadable(kind, "", HIDDEN_REASON)
        return [] if has_no_keys else response.json() or []

    def add_rows(self, kind: str, read: Read[object], to_row: Callable[[Any], Row]) -> None:
        """Add the objects that an endpoint lists."""
        if (rows := self.rows(kind, read)) is not None:
            self._content.add_rows(kind, rows, to_row)

    def with_details(
        self, kind: str, rows: Iterable[Any], read_of: Callable[[str], Read[object]], field: str
    ) -> Iterator[Any]:
        """Yield the listed objects with the fields that the list omits, which ``read_of`` their ``field`` returns.

        An object whose details cannot be read is skipped, because importing the rest would remove them here.
        """
        for row in rows:
            errors = len(self._content.skipped)
            if details := self.rows(kind, read_of(row[field]), name_of(row)):
                yield {**row, **details, field: row[field]}
            elif not self.is_live:  # a snapshot's lists have all fields
                yield row
            elif len(self._content.skipped) == errors:
                self._content.add_unreadable(kind, name_of(row), "it is listed, but its details were not found")


def _read_acls(reader: _Reader, content: Content, *, with_tokens: bool) -> None:
    if (policies := reader.rows(POLICY, reader.api.acl.policies.all())) is None:
        return
    own = [row for row in policies if not is_builtin(row)]
    content.add_rows(POLICY, reader.with_details(POLICY, own, reader.api.acl.policies.by_id, "ID"), policy_from_api)
    reader.add_rows(ROLE, reader.api.acl.roles.all(), lambda row: role_from_api(with_builtin_names(row)))
    content.builtin_rules = dict(_builtin_rules(reader, filter(is_builtin, policies)))
    if with_tokens and (tokens := reader.rows(TOKEN, reader.api.acl.tokens.all())) is not None:
        whole = [row for row in tokens if not _needs_secret(row)]
        whole += reader.with_details(TOKEN, filter(_needs_secret, tokens), reader.api.acl.tokens.by_id, "AccessorID")
        content.add_rows(TOKEN, whole, lambda row: token_row(with_builtin_names(row)))
    if (methods := reader.rows(METHOD, reader.api.acl.auth_methods.all())) is not None:
        content.add_rows(
            METHOD, reader.with_details(METHOD, methods, reader.api.acl.auth_methods.by_id, "Name"), method_row
        )
    policy_ids = {row["Name"]: row["ID"] for row in policies}
    reader.add_rows(RULE, reader.api.acl.binding_rules.all(), lambda row: rule_row(row, policy_ids))


def _builtin_rules(reader: _Reader, policies: Iterable[Mapping[str, Any]]) -> Iterator[tuple[str, str]]:
    """Yield the names and rules of the built-in policies and the templates.

    If those rules are not valid here, such as Consul 1.17's with ``identity``, this uses Lictor's own.
    """
    for row in policies:
        details = reader.rows(POLICY, reader.api.acl.policies.by_id(row["ID"]), name_of(row)) or row
        rules = details.get("Rules", "")
        own = READ_ONLY_RULES if row["ID"] == READ_ONLY_ID else MANAGEMENT_RULES
        yield BUILTIN_NAMES[row["ID"]], rules if rules and not problem_of(rules) else own
    for name, template in (reader.rows(POLICY, reader.api.acl.templates()) or {}).items():
        if not problem_of(template["Template"]):
            yield name, template["Template"]


def _needs_secret(token: Mapping[str, Any]) -> bool:
    """Whether a token can be imported, but is listed without its secret, as older versions of Consul do."""
    return bool(token.get("AccessorID")) and not token.get("SecretID") and not token.get("AuthMethod")


def _read_nodes(reader: _Reader, content: Content) -> None:
    """Read the nodes that have no agent. Agents register their own nodes and services."""
    nodes = reader.rows(NODE, reader.api.catalog.nodes())
    checks = reader.rows(NODE, reader.api.health.checks())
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

    content.add_rows(NODE, reader.with_details(NODE, external, reader.api.catalog.node_services, "Node"), read)
