"""Converts API objects to rows for an import, or skips them with a reason. No I/O.

Rows from Consul and from Lictor are normalized in the same way, so that they can be compared.
"""

import datetime
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, override

from node.api.client.subjects.catalog import DEREGISTER_PATH, REGISTER_PATH
from node.api.desired_state.rows import Row, imported_intention, parse_entry
from node.backend.selection.external_checks import EXTERNAL_NODE, NODE_HEALTH, is_runnable, is_set
from raftstate.entries.kinds.exported_services import EXPORTED_SERVICES
from raftstate.entries.schema import BadEntry
from raftstate.model.rows.acl import ANONYMOUS_ID, BUILTIN_NAMES
from raftstate.model.rows.auth_method import TYPES as AUTH_METHOD_TYPES
from raftstate.model.rows.intention import peer_reference
from raftstate.model.rows.peering import ROUTING_FIELD
from raftstate.model.values.equality import is_identical
from raftstate.user_errors import UsageError

TOKEN = "token"  # noqa: S105 - a name
QUERY = "prepared query"
NODE = "external node"

# Row kinds in addition to those of ``lictor apply``.
METHOD = "auth method"
RULE = "binding rule"

KINDS_WITH_IDS = (QUERY, RULE)
"""The kinds that programs refer to by their IDs, and whose endpoints create an object with a given one."""

COPY_META = "lictor-node"
"""The node metadata key that marks a copy made by ``-services-back``. Its value is the original's name."""
HIDDEN = "<hidden>"
"""The placeholder for a secret that the token may not read."""
AGENT_CHECK = "serfHealth"
"""The check that a node has if and only if it runs an agent."""

_NO_TENANCY = "Lictor has no namespaces or partitions, and reads a peer's services from that peer"
_VERBATIM_FIELDS = ("Weights", "Config", "Meta", "NodeMeta", "ServiceMeta", "Header", "Add", "Set")
"""Maps in which 0, false and empty values are significant."""
_NAMED_ITEMS = ("Subsets", "Services", "Checks")
"""Maps whose keys the user chooses. An item exists even if all its fields have default values."""
_OPTIONAL_NUMBERS = ("EnforcingConsecutive5xx", "MaxEjectionPercent", "Percent")
"""Fields whose default is not 0."""
_CATCH_ALL = "(catch-all template)"
"""The row name of the prepared query template that has no name, and so matches every name."""
_EMPTY: tuple[Any, ...] = (None, "", {}, [])
_ROUNDING = datetime.timedelta(seconds=2)
_RESULT_FIELDS = ("Status", "Output")
_SERVER_FIELDS = frozenset(("CreateIndex", "ModifyIndex", "Hash", "CreateTime", "LocalityBlindingHash"))
_SCOPE_FIELDS = ("Namespace", "Partition", "Datacenter", "PeerName")

RowKey = tuple[str, str]
"""An object's kind and name."""


@dataclass(frozen=True)
class Skipped:
    """An object that is not imported."""

    kind: str
    name: str
    """Empty if the reason applies to the kind as a whole."""
    reason: str
    failed: bool = False
    """Whether this is an error: the object was not readable, or the cluster rejected it."""

    @override
    def __str__(self) -> str:
        return f"{self.kind} {self.name}".rstrip() + f": {self.reason}"


def key_of(item: Row | Skipped) -> RowKey:
    """Return what identifies an object in both clusters."""
    return item.kind, item.name


@dataclass
class Content:
    """The data read from a cluster."""

    rows: list[Row] = field(default_factory=list)
    skipped: list[Skipped] = field(default_factory=list)
    kinds: set[str] = field(default_factory=set)
    """The kinds that were read. Nothing is known about the others."""
    incomplete: set[str] = field(default_factory=set)
    """The kinds of which a part was hidden or not readable."""
    listed: set[RowKey] = field(default_factory=set)
    """Every object that the cluster listed, including the skipped ones."""
    agents: set[str] = field(default_factory=set)
    """Names of the nodes on which agents run."""
    locked_keys: set[str] = field(default_factory=set)
    builtin_rules: dict[str, str] = field(default_factory=dict)
    """The rules of the built-in policies and of the policy templates, by name."""

    def add_rows(
        self, kind: str, rows: Iterable[Mapping[str, Any]], read: Callable[[Mapping[str, Any]], Row]
    ) -> None:
        """Add the rows of one kind, recording the reason for each one that is skipped."""
        self.kinds.add(kind)
        for row in rows:
            try:
                self.rows.append(read(row))
                self.listed.add(key_of(self.rows[-1]))
            except (NotImportable, UsageError, KeyError, TypeError, ValueError) as error:
                reason = f"{error.args[0]} is missing" if isinstance(error, KeyError) else str(error)
                self.skipped.append(Skipped(kind, name_of(row), reason))
                self.listed.add((kind, str(row.get("AccessorID")).lower() if kind == TOKEN else name_of(row)))

    def add_unreadable(self, kind: str, name: str, reason: str) -> None:
        """Record that an object was not readable or, without a name, that some objects of a kind were not."""
        self.skipped.append(Skipped(kind, name, reason, failed=True))
        self.incomplete.add(kind)

    def lacks(self, key: RowKey) -> bool:
        """Whether the cluster's lists are complete for an object's kind, and do not have the object."""
        return key[0] in self.kinds and key[0] not in self.incomplete and key not in self.listed


class NotImportable(Exception):
    """A row uses a feature that Lictor does not support; the message names it and the alternative."""


def name_of(row: Mapping[str, Any]) -> str:
    """Return the name of an API object for the report."""
    if "SourceName" in row:
        return f"{peer_reference(row.get('SourcePeer') or '', row['SourceName'])} => {row.get('DestinationName')}"
    if not row.get("Name") and (row.get("Template") or {}).get("Type"):
        return _CATCH_ALL
    names = (row.get(key) for key in ("Name", "Node", "Key", "Description", "AccessorID", "ID"))
    return str(next((name for name in names if name), "(no name)"))


def without_empty_fields(value: Any) -> Any:
    """Return an API value without the fields that are empty or that the server adds."""
    return _without_values(value, _EMPTY)


def _without_defaults(value: Any) -> Any:
    """Remove fields with default values, which some versions return and others omit."""
    return _without_values(value, (*_EMPTY, False, 0, "0s"))


def _without_values(value: Any, omitted: tuple[Any, ...], name: str = "") -> Any:
    if isinstance(value, list):
        return [_without_values(item, omitted) for item in value]
    if not isinstance(value, Mapping) or name in _VERBATIM_FIELDS:
        return value
    if name in _NAMED_ITEMS:
        return {key: _without_values(item, omitted) for key, item in value.items()}
    parts = {key: _without_values(item, omitted, key) for key, item in value.items() if key not in _SERVER_FIELDS}
    return {key: item for key, item in parts.items() if item not in (_EMPTY if key in _OPTIONAL_NUMBERS else omitted)}


def _require_default_scope(row: Mapping[str, Any], *names: str) -> None:
    """Raises :class:`NotImportable` for a row of another namespace, partition or peer."""
    for name in names:
        if row.get(name) not in (None, "", "default"):
            raise NotImportable(f"{name} is {row[name]!r}: {_NO_TENANCY}")


def intention_row(row: Mapping[str, Any]) -> Row:
    """Return the row for an intention."""
    _require_default_scope(row, "SourceNS", "DestinationNS", "SourcePartition", "DestinationPartition")
    if row.get("SourceSamenessGroup"):
        raise NotImportable(f"it uses a sameness group: {_NO_TENANCY}")
    return imported_intention(row)


def entry_row(row: Mapping[str, Any]) -> Row:
    """Return the row for a configuration entry."""
    _require_default_scope(row, "Namespace", "Partition")
    entry = {key: value for key, value in row.items() if key not in (*_SERVER_FIELDS, "Namespace", "Partition")}
    try:
        (parsed,) = parse_entry(entry).rows
    except BadEntry as error:
        raise NotImportable(error.problem) from None
    except ValueError as error:
        raise NotImportable(str(error)) from None
    return Row(parsed.kind, parsed.name, _without_defaults(parsed.fields), index=row.get("ModifyIndex", 0))


def with_consuls_behavior(row: Row) -> Row:
    """Return a row with the options that make it behave as in Consul, which applies resolvers to peers' calls."""
    if row.kind != EXPORTED_SERVICES.name or "Services" not in row.fields:
        return row
    services = [{**export, ROUTING_FIELD: True} for export in row.fields["Services"]]
    return Row(row.kind, row.name, {**row.fields, "Services": services}, row.id, row.index)


def with_builtin_names(holder: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a token or role whose links have the names that the built-in policies have here.

    In Consul, they can be renamed, and another policy can then take their name.
    """
    links = holder.get("Policies") or ()
    for link in links:
        if link["Name"] in BUILTIN_NAMES.values() and link.get("ID") not in (None, *BUILTIN_NAMES):
            raise NotImportable(f"its policy {link['Name']} is not the built-in one: rename that policy in Consul")
    return {**holder, "Policies": [{"Name": BUILTIN_NAMES.get(link.get("ID"), link["Name"])} for link in links]}


def token_row(row: Mapping[str, Any]) -> Row:
    """Return the row for a token, including its secret."""
    if row.get("Legacy") or row.get("Rules") or not row.get("AccessorID"):
        raise NotImportable(
            "it is a legacy ACL token: move its rules to a policy in Consul (consul acl policy create -from-token, "
            "then consul acl token update -upgrade-legacy), and import again"
        )
    if row.get("AuthMethod"):
        raise NotImportable("it was created by a login: its client must log in again")
    secret = row.get("SecretID", "")
    if row["AccessorID"] != ANONYMOUS_ID and secret in ("", HIDDEN):
        raise NotImportable("its secret is not readable: the token that reads the old cluster needs acl:write")
    fields = {
        "SecretID": "" if row["AccessorID"] == ANONYMOUS_ID else secret,
        "Description": row.get("Description"),
        "Policies": _names(row.get("Policies")),
        "Roles": _names(row.get("Roles")),
        "ServiceIdentities": row.get("ServiceIdentities"),
        "NodeIdentities": row.get("NodeIdentities"),
        "TemplatedPolicies": row.get("TemplatedPolicies"),
        "Local": row.get("Local") or None,
        "ExpirationTime": row.get("ExpirationTime"),
    }
    return Row(
        TOKEN, row["AccessorID"].lower(), without_empty_fields(fields), row["AccessorID"], row.get("ModifyIndex", 0)
    )


def with_stored_expiration(row: Row, existing: Row) -> Row:
    """Return a token's row with this cluster's expiration time, if that differs only by rounding."""
    ours = existing.fields.get("ExpirationTime")
    theirs = row.fields.get("ExpirationTime")
    if not (ours and theirs):
        return row
    difference = datetime.datetime.fromisoformat(ours) - datetime.datetime.fromisoformat(theirs)
    return replace(row, fields=row.fields | {"ExpirationTime": ours}) if abs(difference) <= _ROUNDING else row


def _names(links: Sequence[Mapping[str, Any]] | None) -> list[str]:
    return sorted(link["Name"] for link in links or ())


def method_row(row: Mapping[str, Any]) -> Row:
    """Return the row for an auth method."""
    if row.get("Type") not in AUTH_METHOD_TYPES:
        raise NotImportable(f"its type is {row.get('Type')}: only {', '.join(AUTH_METHOD_TYPES)} are supported")
    fields = {key: value for key, value in row.items() if key not in ("Name", "Namespace", "Partition")}
    return Row(METHOD, row["Name"], _without_defaults(fields), index=row.get("ModifyIndex", 0))


def rule_row(row: Mapping[str, Any], policy_ids: Mapping[str, str]) -> Row:
    """Return the row for a binding rule. Rules have no name, so their content identifies them.

    ``policy_ids``: those of the cluster's policies, by name.
    """
    if row.get("BindType") == "policy" and (id := policy_ids.get(row.get("BindName", ""))):
        (link,) = with_builtin_names({"Policies": [{"ID": id, "Name": row["BindName"]}]})["Policies"]
        row = {**row, "BindName": link["Name"]}
    name = " ".join(str(row.get(key) or "-") for key in ("AuthMethod", "BindType", "BindName", "Selector"))
    fields = {key: value for key, value in row.items() if key not in ("ID", "Namespace", "Partition")}
    return Row(RULE, name, without_empty_fields(fields), row["ID"], row.get("ModifyIndex", 0))


def query_row(row: Mapping[str, Any]) -> Row:
    """Return the row for a prepared query."""
    if not row.get("Name") and name_of(row) != _CATCH_ALL:
        raise NotImportable("it has no name, so it depends on a session, which is not imported. Give it a name")
    if row.get("Session"):
        raise NotImportable("it is tied to a session, and sessions are not imported")
    if row.get("Token") == HIDDEN:
        raise NotImportable("its token is not readable: the token that reads the old cluster needs acl:write")
    fields = without_empty_fields(_without(row, ("ID",))) | {"Name": row.get("Name", "")}
    return Row(QUERY, name_of(row), fields, row["ID"], row.get("ModifyIndex", 0))


def node_row(node: Mapping[str, Any], services: Iterable[Mapping[str, Any]], checks: Iterable[Any]) -> Row:
    """Return the row for a node that has no agent. Its services and checks are keyed by id."""
    read_only = (
        *_SERVER_FIELDS,
        "Node",
        "ServiceName",
        "ServiceTags",
        "ServiceID",
        "ExposedPort",
        "Type",
        *_SCOPE_FIELDS,
    )
    _require_default_scope(node, "Partition", "PeerName")
    fields = {
        "ID": node.get("ID"),
        "Address": node["Address"],
        "TaggedAddresses": node.get("TaggedAddresses"),
        "Meta": node.get("Meta"),
        "Services": {service["ID"]: _without(service, _SCOPE_FIELDS) for service in services},
        "Checks": {
            check["CheckID"]: _without(check, read_only) | {"ServiceID": check.get("ServiceID", "")}
            for check in checks
        },
    }
    return Row(NODE, node["Node"], _without_defaults(fields), index=node.get("ModifyIndex", 0))


def with_check_results(row: Row, existing: Row) -> Row:
    """Return the node's row, keeping the current results of the checks that this cluster's agents run."""
    if not is_set(row.fields.get("Meta", {}), EXTERNAL_NODE):
        return row
    existing_checks = existing.fields.get("Checks", {})
    checks = {NODE_HEALTH: existing_checks[NODE_HEALTH]} if NODE_HEALTH in existing_checks else {}
    for id, check in row.fields.get("Checks", {}).items():
        runs_here = id in existing_checks and (id == NODE_HEALTH or is_runnable(check.get("Definition") or {}))
        results = (
            {key: value for key, value in existing_checks[id].items() if key in _RESULT_FIELDS} if runs_here else {}
        )
        checks[id] = (_without(check, _RESULT_FIELDS) | results) if runs_here else check
    return replace(row, fields=row.fields | {"Checks": checks}) if checks else row


def _without(row: Mapping[str, Any], names: Iterable[str]) -> dict[str, Any]:
    excluded = set(names)
    return {key: value for key, value in row.items() if key not in excluded}


def agent_nodes(checks: Iterable[Mapping[str, Any]]) -> set[str]:
    """Given all checks of a cluster, return the names of the nodes that run an agent."""
    return {check["Node"] for check in checks if check["CheckID"] == AGENT_CHECK}


def removed_instances(before: Row | None, after: Row | None) -> set[tuple[str, str]]:
    """Return the service names and IDs of the instances that only the first version of a node's row has."""
    if before is None or after is None or before.kind != NODE:
        return set()
    had, has = (row.fields.get("Services", {}) for row in (before, after))
    return {(had[id]["Service"], id) for id in had.keys() - has.keys()}


def _services_with_checks(node: Row) -> dict[str, tuple[Any, list[Any]]]:
    services: dict[str, tuple[Any, list[Any]]] = {
        id: (row, []) for id, row in node.fields.get("Services", {}).items()
    }
    for _, check in sorted(node.fields.get("Checks", {}).items()):
        if check.get("ServiceID") in services:
            services[check["ServiceID"]][1].append({"Node": node.name, **check})
    return services


def node_writes(before: Row | None, after: Row) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the endpoints and request bodies that bring a node to the desired state."""
    fields = after.fields
    if before is not None and before.fields.get("ID") not in (None, fields.get("ID")):
        yield DEREGISTER_PATH, {"Node": after.name}  # another node has taken its name
        before = None
    checks = [{"Node": after.name, **check} for check in fields.get("Checks", {}).values()]
    node = {"Node": after.name, "Address": fields["Address"]}
    node_checks = [check for check in checks if not check.get("ServiceID")]
    node_fields = {
        "ID": fields.get("ID"),
        "TaggedAddresses": fields.get("TaggedAddresses"),
        "NodeMeta": fields.get("Meta"),
    }
    yield REGISTER_PATH, without_empty_fields({**node, **node_fields, "Checks": node_checks})
    services = fields.get("Services", {})
    stored = _services_with_checks(before) if before is not None else {}
    for id, (service, service_checks) in _services_with_checks(after).items():
        if is_identical(stored.get(id), (service, service_checks)):
            continue
        yield (
            REGISTER_PATH,
            without_empty_fields({**node, "SkipNodeUpdate": True, "Service": service, "Checks": service_checks}),
        )
    if before is not None:
        for id in before.fields.get("Services", {}).keys() - services.keys():
            yield DEREGISTER_PATH, {"Node": after.name, "ServiceID": id}
        removed = before.fields.get("Checks", {}).keys() - fields.get("Checks", {}).keys()
        for id in removed:
            if (
                before.fields["Checks"][id].get("ServiceID")
                not in before.fields.get("Services", {}).keys() - services
            ):
                yield DEREGISTER_PATH, {"Node": after.name, "CheckID": id}
