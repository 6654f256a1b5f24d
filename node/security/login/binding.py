"""Applies an auth method's binding rules to an identity, to determine what its ACL token is linked to. Pure.

Source: Consul's ``agent/consul/auth/binder.go``.
"""

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import msgspec

from node.errors import BadRequest, Refused
from node.security.login.claims import Identity, empty_identity
from raftstate.acl import BadTemplate, rules_of
from raftstate.model.rows.acl import NodeIdentity, ServiceIdentity, TemplatedPolicy, TemplateVariables
from raftstate.model.rows.auth_method import (
    BIND_TYPES,
    KUBERNETES,
    NODE,
    POLICY,
    ROLE,
    SERVICE,
    TEMPLATED_POLICY,
    AuthMethod,
    BindingRule,
)
from raftstate.model.values.filter import BadFilter, Comparison, comparisons, compile_filter
from raftstate.model.values.placeholders import BadPlaceholder, fill

_IDENTITY = re.compile(r"[a-z0-9]([a-z0-9_-]{0,254}[a-z0-9])?")
_ROLE = re.compile(r"[A-Za-z0-9_-]{1,256}")
_POLICY = re.compile(r"[A-Za-z0-9_-]{1,128}(/[A-Za-z0-9_-]{0,128})?")
_NAMES = {
    SERVICE: (_IDENTITY, "lower-case letters, digits, '-' and '_'"),
    NODE: (_IDENTITY, "lower-case letters, digits, '-' and '_'"),
    ROLE: (_ROLE, "letters, digits, '-' and '_'"),
    POLICY: (_POLICY, "letters, digits, '-', '_' and one '/'"),
}


class Bindings(msgspec.Struct):
    """What a token is linked to. Roles and policies are IDs."""

    roles: dict[str, None] = msgspec.field(default_factory=dict)
    policies: dict[str, None] = msgspec.field(default_factory=dict)
    service_identities: dict[ServiceIdentity, None] = msgspec.field(default_factory=dict)
    node_identities: dict[NodeIdentity, None] = msgspec.field(default_factory=dict)
    templated_policies: dict[TemplatedPolicy, None] = msgspec.field(default_factory=dict)

    def update(self, other: Bindings) -> None:
        """Add the links of other rules."""
        self.roles |= other.roles
        self.policies |= other.policies
        self.service_identities |= other.service_identities
        self.node_identities |= other.node_identities
        self.templated_policies |= other.templated_policies

    def __bool__(self) -> bool:
        return bool(
            self.roles or self.policies or self.service_identities or self.node_identities or self.templated_policies
        )


def bind(
    rules: Iterable[BindingRule],
    identity: Identity,
    *,
    roles: Mapping[str, str],
    policies: Mapping[str, str],
    datacenter: str,
) -> Bindings:
    """Return the bindings for a login.

    ``roles`` and ``policies`` map names to IDs. A rule that names a missing role or policy has no effect. Raises
    Refused (403) if the claims do not produce a valid name.
    """
    bindings = Bindings()
    row = identity.selectable()
    known = _KnownClaims.of(identity)
    for rule in rules:
        if not _matches(rule.selector, row, known):
            continue
        try:
            name = _name(rule, identity)
            if rule.bind_type == SERVICE:
                bindings.service_identities[ServiceIdentity(name)] = None
            elif rule.bind_type == NODE:
                bindings.node_identities[NodeIdentity(name, datacenter)] = None
            elif rule.bind_type == TEMPLATED_POLICY:
                bindings.templated_policies[_templated(rule, identity)] = None
            elif rule.bind_type == ROLE and name in roles:
                bindings.roles[roles[name]] = None
            elif rule.bind_type == POLICY and name in policies:
                bindings.policies[policies[name]] = None
        except BadRequest as error:
            raise Refused(f"Permission denied: binding rule {rule.id}: {error}", http_status=403) from None
    return bindings


class _KnownClaims(NamedTuple):
    """What selectors may test. Equal instances share their compiled selectors."""

    fields: frozenset[tuple[str, str]]
    omitted_lists: frozenset[str]

    @classmethod
    def of(cls, identity: Identity) -> _KnownClaims:
        """Return the mapped claims of a login, without those that the provider has withheld."""
        mapped = {(identity.prefix, name) for name in identity.values} | {("list", name) for name in identity.lists}
        return cls(frozenset(mapped - identity.withheld), identity.omitted_lists)

    def __call__(self, comparison: Comparison) -> bool:
        """Whether a comparison has no defined result, so that neither it nor its negation admits the login.

        An omitted list may be empty, or just not requested. So only ``is empty`` can test it.
        """
        path = _field_of(comparison)
        if is_list_pattern(comparison):
            return True
        if len(path) != 2:
            return False
        is_omitted = path[0] == "list" and path[1] in self.omitted_lists
        return path not in self.fields or (is_omitted and comparison.operator != "empty")


def _matches(selector: str, row: dict[str, Any], known: _KnownClaims) -> bool:
    try:
        return not selector or compile_filter(selector, is_undefined=known)(row)
    except BadFilter:
        return False  # the method's claims have changed since the rule was written


def is_list_pattern(comparison: Comparison) -> bool:
    """Whether a comparison applies ``matches`` to a whole list claim, which has no defined result."""
    return comparison.operator == "matches" and comparison.path[0] == "list"


def _field_of(comparison: Comparison) -> tuple[str, ...]:
    """Return the path that a comparison tests. For ``"team" in value``, that is ``value.team``."""
    tests_presence = len(comparison.path) == 1 and comparison.operator == "contains"
    return (*comparison.path, comparison.text) if tests_presence else comparison.path


def unknown_fields(selector: str, method: AuthMethod) -> list[str]:
    """Return the fields in a selector that the method's identities never have. Raises BadFilter."""
    roots = empty_identity(method).selectable()
    paths = map(_field_of, comparisons(selector))
    return [".".join(path) for path in paths if len(path) == 2 and path[1] not in roots.get(path[0], ())]


def check_rule(rule: BindingRule, method: AuthMethod) -> None:
    """Raise BadRequest for a rule that can never bind anything with this method."""
    if rule.bind_type not in BIND_TYPES:
        known = ", ".join(BIND_TYPES)
        raise BadRequest(
            f"Invalid Binding Rule: unknown BindType {json.dumps(rule.bind_type[:40])}: use one of {known}"
        )
    if not rule.bind_name:
        raise BadRequest("Invalid Binding Rule: no BindName is set")
    if rule.bind_vars is not None and rule.bind_type != TEMPLATED_POLICY:
        raise BadRequest(f"Invalid Binding Rule: BindVars applies only to BindType {TEMPLATED_POLICY}: remove it")
    declared = empty_identity(method)
    roots = declared.selectable()
    try:
        if rule.selector:
            for comparison in comparisons(rule.selector):
                tests_root = len(comparison.path) == 1 and comparison.operator in ("contains", "empty")
                is_valid = len(comparison.path) == 2 or (tests_root and method.type != KUBERNETES)
                if comparison.path[0] not in roots or not is_valid:
                    expected = " nor ".join(f"{root}.NAME" for root in roots)
                    negation = "neither" if len(roots) > 1 else "not"
                    raise BadFilter(f"{'.'.join(comparison.path)[:80]!r} is {negation} {expected}")
            if method.type == KUBERNETES and (unknown := unknown_fields(rule.selector, method)):
                raise BadFilter(f"{unknown[0][:80]!r} does not exist: use one of {', '.join(declared.values)}")
            compile_filter(rule.selector)(roots)
    except BadFilter as error:
        raise BadRequest(f"invalid Binding Rule: Selector is invalid: {error}") from None
    example = replace(declared, values=dict.fromkeys(declared.values, "fake"))
    try:
        _name(rule, example)
        if rule.bind_type == TEMPLATED_POLICY:
            _templated(rule, example)
    except BadRequest as error:
        raise BadRequest(f"Invalid Binding Rule: {error}") from None


def _interpolate(text: str, identity: Identity) -> str:
    """Interpolate claims into a string. Raises BadRequest."""
    names = {f"{identity.prefix}.{name}": value for name, value in identity.values.items()}

    def value_of(expression: str) -> str | None:
        value = names.get(expression)
        if value is not None and value != value.lower():
            raise BadRequest(
                f"the claim {expression} is {value[:80]!r}, but only lower-case claims can be used in names"
            )
        return value

    try:
        return fill(text, value_of, ", ".join(names))
    except BadPlaceholder as error:
        raise BadRequest(str(error)) from None


def _name(rule: BindingRule, identity: Identity) -> str:
    if rule.bind_type == TEMPLATED_POLICY:
        return rule.bind_name
    name = _interpolate(rule.bind_name, identity)
    pattern, allowed = _NAMES[rule.bind_type]
    if not pattern.fullmatch(name):
        raise BadRequest(
            f"invalid bind name: {name[:80]!r} is not a valid {rule.bind_type} name, which may contain only {allowed}"
        )
    return name


def _templated(rule: BindingRule, identity: Identity) -> TemplatedPolicy:
    name = _interpolate(rule.bind_vars.name, identity) if rule.bind_vars is not None else ""
    try:
        rules_of(rule.bind_name, name)
    except BadTemplate as error:
        raise BadRequest(str(error)) from None
    if name and not _IDENTITY.fullmatch(name):
        raise BadRequest(f"invalid bind variable: the name {name[:80]!r} may contain only {_NAMES[SERVICE][1]}")
    return TemplatedPolicy(rule.bind_name, TemplateVariables(name) if name else None)
