"""Evaluates ACL rules. An authorizer is compiled once per token and consulted many times per request.

Source: Consul's "ACL rules" reference. For each resource, the rules of all policies are merged: among rules for the
same name, ``deny`` wins, then the highest access. An exact-name rule then applies, else the longest prefix rule, else
the default.
"""

from collections.abc import Collection, Iterable

from raftstate.acl.rules import (
    DENY,
    INTENTION,
    NAMED_RESOURCES,
    OPERATOR_FALLBACK,
    READ,
    SINGLETON_RESOURCES,
    WRITE,
    Rule,
)

RESOURCES = (*SINGLETON_RESOURCES, *NAMED_RESOURCES, INTENTION)


class _ResourceRules:
    """The merged rules of one resource."""

    __slots__ = ("default", "exact", "lengths", "max_access", "min_access", "prefixes")

    def __init__(self, default: int) -> None:
        self.default = default
        self.exact: dict[str, int] = {}
        self.prefixes: dict[str, int] = {}
        self.lengths: tuple[int, ...] = ()
        self.min_access = self.max_access = default

    def finalize(self) -> None:
        """Precompute the lookups, once all rules have been added."""
        self.lengths = tuple(sorted({len(prefix) for prefix in self.prefixes}, reverse=True))
        self.min_access = self.min_access_below("")
        self.max_access = max(self.inherited(""), *self.prefixes.values(), *self.exact.values(), DENY)

    def inherited(self, name: str) -> int:
        """Return the access that prefix rules grant for a name."""
        prefixes, size = self.prefixes, len(name)
        for length in self.lengths:
            if length <= size:
                access = prefixes.get(name[:length])
                if access is not None:
                    return access
        return self.default

    def min_access_below(self, prefix: str) -> int:
        """Return the lowest access level of any name that begins with ``prefix``."""
        lowest = self.inherited(prefix)
        for rules in (self.prefixes, self.exact):
            for name, access in rules.items():
                if access < lowest and name.startswith(prefix):
                    lowest = access
        return lowest


class Authorizer:
    """The permissions of one token. Immutable."""

    __slots__ = ("_names", "allows_everything")

    def __init__(self, names: dict[str, _ResourceRules]) -> None:
        self._names = names
        self.allows_everything = all(names[resource].min_access == WRITE for resource in RESOURCES)
        """Whether everything is allowed, so that responses need no filtering."""

    def allows(self, resource: str, name: str, access: int) -> bool:
        """Whether ``access`` to the named resource is granted. ``name`` is "" for a singleton resource."""
        names = self._names[resource]
        if names.min_access >= access:
            return True
        if names.max_access < access:
            return False
        exact = names.exact.get(name)
        return (names.inherited(name) if exact is None else exact) >= access

    def allows_below(self, resource: str, prefix: str, access: int) -> bool:
        """Whether ``access`` is granted for every possible name that begins with ``prefix``."""
        return self._names[resource].min_access_below(prefix) >= access

    def allows_all(self, resource: str, access: int) -> bool:
        """Whether ``access`` is granted for every name."""
        return self._names[resource].min_access >= access

    def rules_text(self, resource: str) -> str:
        """Return a text that is equal for tokens with the same rules for a resource."""
        rules = self._names[resource]
        return repr((rules.default, sorted(rules.exact.items()), sorted(rules.prefixes.items())))

    def rule_names(self, resource: str) -> tuple[Collection[str], Collection[str]]:
        """Return the exact names and the prefixes that have a rule, whatever it grants."""
        rules = self._names[resource]
        return rules.exact.keys(), rules.prefixes.keys()

    def granting_rules(self, resource: str, access: int) -> tuple[list[str], list[str]]:
        """Return the exact names and the prefixes whose rules grant ``access``. The default is the empty prefix."""
        rules = self._names[resource]
        exact = [name for name, granted in rules.exact.items() if granted >= access]
        return exact, [prefix for prefix in {"", *rules.prefixes} if rules.inherited(prefix) >= access]

    def allows_any(self, resource: str, access: int) -> bool:
        """Whether ``access`` is granted for at least one name."""
        return self._names[resource].max_access >= access


class RuleCompiler:
    """Merges the rules of a token, one policy at a time. ``default`` (DENY or WRITE) applies where no rule matches.

    As in Consul, the ``acl`` resource is never granted by default.
    """

    def __init__(self, default: int) -> None:
        self._names = {resource: _ResourceRules(DENY if resource == "acl" else default) for resource in RESOURCES}
        self._explicit_intentions: dict[tuple[bool, str], int] = {}

    def add(self, rules: Iterable[Rule]) -> None:
        """Merge these rules with the earlier ones."""
        for rule in rules:
            # A singleton resource has no names, so its rule covers everything.
            table = self._table(rule.resource, prefix=rule.prefix or rule.resource in SINGLETON_RESOURCES)
            if rule.access is not None:
                table[rule.name] = stronger(rule.access, table.get(rule.name))
            if rule.resource == "service":
                self._add_intentions(rule, table.get(rule.name, DENY))

    def _add_intentions(self, rule: Rule, service_access: int) -> None:
        key = (rule.prefix, rule.name)
        if rule.intentions is not None:
            self._explicit_intentions[key] = stronger(rule.intentions, self._explicit_intentions.get(key))
        # Unless a rule sets `intentions`, a service's intentions are readable if the service is, and never writable.
        access = self._explicit_intentions.get(key, min(service_access, READ))
        self._table(INTENTION, prefix=rule.prefix)[rule.name] = access

    def _table(self, resource: str, *, prefix: bool) -> dict[str, int]:
        return self._names[resource].prefixes if prefix else self._names[resource].exact

    def finish(self) -> Authorizer:
        """Return the permissions. No rules may be added afterwards."""
        names = self._names
        for resource in OPERATOR_FALLBACK:
            if not names[resource].prefixes:
                names[resource].prefixes = names["operator"].prefixes
        for item in names.values():
            item.finalize()
        return Authorizer(names)


def compile_rules(rules: Iterable[Rule], default: int) -> Authorizer:
    """Compile all rules of a token; see `RuleCompiler`."""
    compiler = RuleCompiler(default)
    compiler.add(rules)
    return compiler.finish()


def stronger(first: int, second: int | None) -> int:
    """Return the access that wins between two rules for the same name: deny, else the higher one."""
    if second is None:
        return first
    return DENY if DENY in (first, second) else max(first, second)


ALLOW_ALL = compile_rules([Rule("acl", "", False, WRITE)], WRITE)
DENY_ALL = compile_rules((), DENY)
