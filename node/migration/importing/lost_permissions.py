"""Finds the permissions that a token has in the old cluster, but not after an import. No I/O."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cache
from typing import Any, NamedTuple, override

from node.api.desired_state.rows import POLICY, ROLE, Row
from node.migration.importing.rows import TOKEN, Content, RowKey, key_of
from raftstate.acl import DENY, READ, WRITE, compile_rules, parse_rules
from raftstate.acl.rules import (
    INTENTION,
    LIST,
    NAMED_RESOURCES,
    SINGLETON_RESOURCES,
    Rule,
    access_keyword,
    problem_of,
)
from raftstate.acl.templates import NAME, node_rules, service_rules
from raftstate.model.rows.acl import READ_ONLY_NAME
from raftstate.model.rows.new_defaults import READ_ONLY_READS_ACLS

_ANY_SUFFIX = "\U0010ffff"
"""After a prefix, this stands for the names that have no rule of their own."""

Grants = frozenset[tuple[str, str]]
"""What a token links to, such as ``policy deploy``, each with its rules."""


class Loss(NamedTuple):
    """What an imported token or role loses through one of its links."""

    kind: str
    name: str
    permissions: tuple[str, ...]
    reason: str

    @override
    def __str__(self) -> str:
        return f"{self.kind} {self.name} loses {', '.join(self.permissions)}: {self.reason}"


class _Acls(NamedTuple):
    """A cluster's ACL objects."""

    rows: Mapping[RowKey, Row]
    builtin_rules: Mapping[str, str]
    datacenter: str

    def grants(self, holder: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
        """Yield the links of a token or role that apply in this datacenter."""
        for name in holder.get("Policies", ()):
            row = self.rows.get((POLICY, name))
            fields = row.fields if row is not None else {"Rules": self.builtin_rules.get(name, "")}
            if self._is_in_scope(fields.get("Datacenters")):
                yield f"policy {name}", fields.get("Rules", "")
        for item in holder.get("ServiceIdentities", ()):
            if self._is_in_scope(item.get("Datacenters")):
                yield f"service identity {item['ServiceName']}", service_rules(item["ServiceName"])
        for item in holder.get("NodeIdentities", ()):
            if self._is_in_scope(item.get("Datacenter", "").split()):
                yield f"node identity {item['NodeName']}", node_rules(item["NodeName"])
        for item in holder.get("TemplatedPolicies", ()):
            if self._is_in_scope(item.get("Datacenters")):
                name = {key.lower(): text for key, text in item.get("TemplateVariables", {}).items()}.get("name", "")
                rules = self.builtin_rules.get(item["TemplateName"], "").replace(NAME, name)
                yield f"templated policy {item['TemplateName']} {name}".rstrip(), rules
        for name in holder.get("Roles", ()):
            if (role := self.rows.get((ROLE, name))) is not None:
                yield from self.grants(role.fields)

    def _is_in_scope(self, datacenters: Collection[str] | None) -> bool:
        return not datacenters or self.datacenter.lower() in map(str.lower, datacenters)


def lost_permissions(
    source: Content, destination: Content, skipped: Collection[RowKey], datacenters: tuple[str, str]
) -> list[Loss]:
    """Return the losses of the imported tokens and roles. ``datacenters``: the old cluster's, and this one's."""
    theirs = {key_of(row): row for row in source.rows if row.kind in (POLICY, ROLE, TOKEN)}
    imported = {key: row for key, row in theirs.items() if key not in skipped and key[0] in destination.kinds}
    ours = {key_of(row): row for row in destination.rows if row.kind in (POLICY, ROLE)} | imported
    before = _Acls(theirs, destination.builtin_rules | source.builtin_rules, datacenters[0])
    after = _Acls(ours, destination.builtin_rules, datacenters[1])

    @cache
    def compare(had: Grants, has: Grants) -> list[tuple[tuple[str, ...], str]]:
        return list(_losses(had, has, datacenters[1]))

    holders = (row for row in imported.values() if row.kind != POLICY)
    return [
        Loss(row.kind, row.name, permissions, reason)
        for row in holders
        for permissions, reason in compare(frozenset(before.grants(row.fields)), frozenset(after.grants(row.fields)))
    ]


def _losses(had: Grants, has: Grants, datacenter: str) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield the lost permissions, each group with its reason."""
    for link, text in sorted(had):
        if problem := problem_of(text):
            yield (f"all that {link} grants",), f"its rules are not valid here: {problem}"
    if had == has:
        return
    lost = _difference(_rules(had), _rules(has))
    reasons = (_reason(link, dict(has), datacenter) for link in sorted(dict(had ^ has)))
    if lost:
        yield lost, "; ".join(reasons)


def _reason(link: str, has: Mapping[str, str], datacenter: str) -> str:
    if link not in has:
        return f"its {link} does not apply in datacenter {datacenter}"
    if link == f"policy {READ_ONLY_NAME}":
        return f"its {link} grants less here, unless you turn on the new default {READ_ONLY_READS_ACLS.name}"
    return f"its {link} grants other permissions here"


def _rules(grants: Grants) -> list[Rule]:
    return [rule for _, text in grants if not problem_of(text) for rule in parse_rules(text)]


def _difference(had: list[Rule], has: list[Rule]) -> tuple[str, ...]:
    """Return the highest lost permission for each name or prefix that has a rule."""
    before = compile_rules(had, DENY)
    after = compile_rules(has, DENY)
    lost = []
    for resource, name in sorted(set(_names([*had, *has]))):
        levels = (WRITE, LIST, READ) if resource == "key" else (WRITE, READ)
        level = next((level for level in levels if before.allows(resource, name, level)), DENY)
        if level != DENY and not after.allows(resource, name, level):
            where = f' on "{name.replace(_ANY_SUFFIX, "*")}"' if resource not in SINGLETON_RESOURCES else ""
            lost.append(f"{resource}:{access_keyword(level)}{where}")
    return tuple(lost)


def _names(rules: Iterable[Rule]) -> Iterator[tuple[str, str]]:
    """Yield a resource and a name for each set of names on which the rules agree."""
    yield from ((resource, "") for resource in SINGLETON_RESOURCES)
    for rule in rules:
        name = rule.name + _ANY_SUFFIX if rule.prefix else rule.name
        if rule.resource in NAMED_RESOURCES:
            yield rule.resource, name
        if rule.resource == "service":
            yield INTENTION, name
