"""ACL filtering rules: which parts of each query's result a token may read.

Values are rows of the state or, if they come from another server, built-in types in Consul's JSON format.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any

import msgspec
from msgspec.structs import replace

from node.backend.acl.candidates import Column, Columns, readable_names
from node.backend.acl.commands import config_permission
from node.backend.acl.permissions import Permission
from node.backend.acl.secret_keys import SECRET_KEYS
from node.backend.fairness.pages import PagedRows, select
from raftstate.acl import READ, WRITE, Authorizer
from raftstate.acl.rules import INTENTION
from raftstate.entries import KINDS
from raftstate.model.wire import consul_name

IsVisible = Callable[[Any], bool]
"""Whether a token may read a row."""


class Rule(msgspec.Struct, frozen=True):
    """How the result of a query is filtered."""

    resources: tuple[str, ...] = ()
    """A token that may read all of these resources sees the whole result."""
    rows: Callable[[Authorizer, Mapping[str, Any]], IsVisible] | None = None
    """Takes the token's authorizer and the query's parameters, and returns a predicate for visible rows. A value that
    is not a list is a single row."""
    value: Callable[[Authorizer, Mapping[str, Any], Any], Any] | None = None
    """For a value that is not made of rows: returns its visible part."""
    permission: Permission | None = None
    """The permission without which the query is rejected."""
    unlisted: Callable[[Authorizer], IsVisible] | None = None
    """Returns a predicate for rows that are omitted from lists without reporting the result as filtered."""
    prefix_param: str = ""
    """The parameter that the names of all rows begin with, so that they can be authorized at once."""
    name_param: str = ""
    """The parameter that names the only row."""
    columns: Columns | None = None
    """The names that ``rows`` checks, by which the rows of a large list are found."""

    async def visible_rows(self, token: Authorizer, params: Mapping[str, Any], rows: Sequence[Any]) -> list[Any]:
        """Return the rows of a list that the token may read."""
        assert self.rows is not None
        candidates = None
        if self.columns is not None and isinstance(rows, PagedRows):
            candidates = self.columns.candidates(token, len(rows))
        return await select(rows, self.rows(token, params), candidates)

    def allows_all_results(self, token: Authorizer, params: Mapping[str, Any]) -> bool:
        """Whether the token may read every possible result."""
        if self.rows is None and self.value is None:
            return True
        if self.name_param:
            return token.allows(self.resources[0], str(params.get(self.name_param, "")), READ)
        if self.prefix_param and (prefix := params.get(self.prefix_param)):
            return all(token.allows_below(resource, str(prefix), READ) for resource in self.resources)
        resources = (*self.resources, "node") if params.get("node_meta") else self.resources
        return bool(self.resources) and all(token.allows_all(resource, READ) for resource in resources)


_consul_name = cache(consul_name)


def _field(row: Any, attribute: str) -> Any:
    return row.get(_consul_name(attribute)) if isinstance(row, dict) else getattr(row, attribute)


def _name_in(attribute: str) -> Callable[[Any], str]:
    return lambda row: _field(row, attribute) or ""


def by_field(resource: str, attribute: str) -> Rule:
    """Return a rule for rows that require read permission on the resource named in one of their fields."""

    def rows(token: Authorizer, params: Mapping[str, Any]) -> IsVisible:
        return lambda row: token.allows(resource, _field(row, attribute), READ)

    return Rule((resource,), rows, columns=Columns((Column(resource, _name_in(attribute)),)))


def can_read_instance(token: Authorizer, node: str, service: str) -> bool:
    """Whether a token may read an instance, or the node's own data if the service is empty."""
    return token.allows("node", node, READ) and (not service or token.allows("service", service, READ))


def can_read_imports(token: Authorizer) -> bool:
    """Whether a token may read what peers export. Rules name local services and nodes, so as in Consul it needs
    write access to any service, or read access to all services and nodes."""
    return token.allows_any("service", WRITE) or (
        token.allows_all("service", READ) and token.allows_all("node", READ)
    )


_NODE_AND_SERVICE = ("node", "service")


def _flat_rows(token: Authorizer, params: Mapping[str, Any]) -> IsVisible:
    """Return a predicate for check rows, and for flat rows that combine an instance with its node."""
    return lambda row: can_read_instance(token, _field(row, "node"), _field(row, "service_name"))


def _health(token: Authorizer, params: Mapping[str, Any]) -> IsVisible:
    def is_visible(row: Any) -> bool:
        service = _field(row, "service")
        return can_read_instance(token, _field(service, "node"), _field(service, "service"))

    return is_visible


def _instance_columns(node_of: Callable[[Any], str], service_of: Callable[[Any], str]) -> Columns:
    return Columns((Column("node", node_of), Column("service", service_of, exempt=("",))))


def _name_in_instance(attribute: str) -> Callable[[Any], str]:
    return lambda row: _field(_field(row, "service"), attribute) or ""


def _proxy_rule(rule: Rule) -> Rule:
    """A service's proxies are also visible to tokens that may read that service."""

    def visible_rows(token: Authorizer, params: Mapping[str, Any]) -> IsVisible:
        assert rule.rows is not None
        if token.allows("service", str(params.get("service", "")), READ):
            return rule.rows(token, params)
        return lambda row: False

    return replace(rule, rows=visible_rows)


def _gateway_backends(token: Authorizer, params: Mapping[str, Any]) -> IsVisible:
    return lambda row: all(token.allows("service", row[side]["Name"], READ) for side in ("Gateway", "Service"))


def _service_names(token: Authorizer, params: Mapping[str, Any], value: Any) -> Any:
    candidates = readable_names(token, "service", list(value))
    return {name: value[name] for name in candidates if token.allows("service", name, READ)}


def _node_and_services(token: Authorizer, params: Mapping[str, Any], value: Any) -> Any:
    if value is None or not token.allows("node", _field(_field(value, "node"), "node"), READ):
        return None
    services = {
        id: row
        for id, row in _field(value, "services").items()
        if token.allows("service", _field(row, "service"), READ)
    }
    return value | {"Services": services} if isinstance(value, dict) else replace(value, services=services)


def can_read_intentions(token: Authorizer, service: str) -> bool:
    """Whether a token may read the intentions that name a service. For ``*``, any service is enough."""
    return token.allows_any(INTENTION, READ) if service == "*" else token.allows(INTENTION, service, READ)


def _intentions(token: Authorizer, params: Mapping[str, Any]) -> IsVisible:
    """An intention is visible to a token that may read the intentions of its local source or its destination."""

    return lambda row: (
        (not _field(row, "source_peer") and can_read_intentions(token, _source_of(row)))
        or can_read_intentions(token, _destination_of(row))
    )


def _source_of(intention: Any) -> str:
    service: str = _field(intention, "source_service") or _field(intention, "source_name")
    return service


def _destination_of(intention: Any) -> str:
    service: str = _field(intention, "destination_service") or _field(intention, "destination_name")
    return service


def _reference(token: Authorizer, params: Mapping[str, Any], value: Any) -> Any:
    """Filter a resolved reference. A hidden target is reported as if it did not exist."""
    reference = str(params.get("reference", ""))
    if "Error" in value:  # the error names services
        return {"Error": f"{reference!r} is an instance of several services: specify one as SERVICE:{reference}"}
    if value["Service"] == "*" or token.allows("service", value["Service"], READ):
        return value
    service, colon, instance = reference.partition(":")
    return {"Service": service if colon else reference, "Instance": instance, "Exists": False}


def _revocations(token: Authorizer, params: Mapping[str, Any]) -> IsVisible:
    """Operators see all revocations; readers of a service see those of the service and its instances."""
    if token.allows("operator", "", READ):
        return lambda row: True

    def is_visible(row: Any) -> bool:
        value = _field(row, "value") if _field(row, "kind") == "service" else ""
        service = _field(row, "service") or value
        return bool(service) and token.allows("service", service, READ)

    return is_visible


def _key_of(row: Any) -> str:
    return row if isinstance(row, str) else _field(row, "key")


def _keys(token: Authorizer, params: Mapping[str, Any]) -> IsVisible:
    """Return a predicate for the visible KV keys or entries."""
    return lambda row: token.allows("key", row if isinstance(row, str) else _field(row, "key"), READ)


def visible_txn_outcome(token: Authorizer, outcome: dict[str, Any]) -> dict[str, Any]:
    """Return the outcome of a transaction without the KV entries that the token may not read, or secrets."""
    if not outcome["Results"]:
        return outcome
    is_readable = _keys(token, {})

    def is_visible(row: Any) -> bool:
        return is_readable(row) and _field(row, "key") not in SECRET_KEYS

    return outcome | {"Results": [item for item in outcome["Results"] if "KV" not in item or is_visible(item["KV"])]}


def _config(token: Authorizer, params: Mapping[str, Any]) -> IsVisible:
    def is_visible(row: Any) -> bool:
        permission = config_permission(row["Kind"], row["Name"], READ)
        return permission is None or permission.is_granted(token)

    return is_visible


def _entry_column(resource: str, read: str) -> Column:
    """Return the names of the entries whose kinds have this rule for reading. Other entries are exempt."""
    kinds = {name for name, kind in KINDS.items() if kind.read == read}
    return Column(resource, lambda row: row["Name"] if row["Kind"] in kinds else "*", exempt=("*",))


def _has_name(query: Any) -> bool:
    """Whether a prepared query has a name or is a template, so that name-based ACL rules apply to it."""
    return bool(_field(query, "name") or _field(_field(query, "template"), "type"))


def _queries(token: Authorizer, params: Mapping[str, Any]) -> IsVisible:
    """Prepared queries are filtered by name; one without a name can be read by its ID."""
    if token.allows("acl", "", WRITE):
        return lambda row: True
    return lambda row: not _has_name(row) or token.allows("query", _field(row, "name"), READ)


def _unlisted_queries(token: Authorizer) -> IsVisible:
    """Queries without a name are listed only for tokens that may write tokens."""
    can_write_tokens = token.allows("acl", "", WRITE)
    return lambda row: not (can_write_tokens or _has_name(row))


def needs(resource: str) -> Rule:
    """Return a rule for results that require one permission, and are not filtered."""
    return Rule(permission=Permission(resource, READ))


PUBLIC = Rule()
SERVICE_NAMES = Rule(("service",), value=_service_names)
NODE_WITH_SERVICES = Rule(_NODE_AND_SERVICE, value=_node_and_services)
INSTANCES = Rule(_NODE_AND_SERVICE, _flat_rows, columns=_instance_columns(_name_in("node"), _name_in("service_name")))
PROXY_INSTANCES = _proxy_rule(INSTANCES)
HEALTH = Rule(
    _NODE_AND_SERVICE, _health, columns=_instance_columns(_name_in_instance("node"), _name_in_instance("service"))
)
PROXY_HEALTH = _proxy_rule(HEALTH)
GATEWAY_BACKENDS = Rule(("service",), _gateway_backends)
_ENDS = (Column(INTENTION, _source_of, exempt=("*",)), Column(INTENTION, _destination_of, exempt=("*",)))
INTENTIONS = Rule((INTENTION,), _intentions, columns=Columns(_ENDS, needs_all=False))
REFERENCE = Rule(("service",), value=_reference)
REVOCATIONS = Rule((), _revocations)
KEY = Rule(("key",), _keys, name_param="key")
KEYS = Rule(("key",), _keys, prefix_param="prefix", columns=Columns((Column("key", _key_of),)))
_ENTRY_NAMES = (_entry_column("service", "service"), _entry_column(INTENTION, "intentions"))
CONFIG = Rule(("service", INTENTION, "mesh", "operator"), _config, columns=Columns(_ENTRY_NAMES))
PLAN = Rule(("service",), value=lambda token, params, plan: plan)  # recompiled: see `reading.py`
PREPARED_QUERY = Rule((), _queries)
PREPARED_QUERIES = Rule((), _queries, unlisted=_unlisted_queries)
