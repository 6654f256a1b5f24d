"""ACL rules that grant exactly some permissions, and rules that grant everything but them."""

from collections.abc import Iterable
from typing import NamedTuple

from raftstate.acl import DENY, LIST, READ, WRITE, parse_rules
from raftstate.acl.authorizer import RESOURCES
from raftstate.acl.rules import INTENTION, SINGLETON_RESOURCES, access_keyword

_LEVELS = {access_keyword(level): level for level in (READ, LIST, WRITE)}


class Grant(NamedTuple):
    """Access to one name or prefix."""

    resource: str
    access: int
    name: str = ""
    is_prefix: bool = False

    @classmethod
    def of(cls, text: str) -> Grant:
        """Parse ``acl:read``, ``service:write web`` or ``key:read a/*``."""
        permission, _, name = text.strip().partition(" ")
        resource, access = permission.split(":")
        return cls(resource, _LEVELS[access], name.removesuffix("*"), name.endswith("*"))

    def weaker(self) -> Grant:
        """Return the next lower level. Only keys have ``list``."""
        levels = (DENY, READ, LIST, WRITE) if self.resource == "key" else (DENY, READ, WRITE)
        return self._replace(access=levels[levels.index(self.access) - 1])


def grants_in(rules: str) -> list[Grant]:
    """Return what a policy grants explicitly."""
    return [
        Grant(resource, access, rule.name, rule.prefix)
        for rule in parse_rules(rules)
        for resource, access in ((rule.resource, rule.access), (INTENTION, rule.intentions))
        if access is not None
    ]


def only(*grants: Grant) -> str:
    """Return rules with just these permissions."""
    return "\n".join(map(_rule, grants))


def all_but(*grants: Grant) -> str:
    """Return rules with the next weaker level of each of these permissions, and with all others."""
    everything = [Grant(resource, WRITE, "", resource not in SINGLETON_RESOURCES) for resource in RESOURCES]
    # Every service rule also sets the level of its intentions, and must not lower it by accident.
    for grant in grants:
        if grant.resource == "service":
            everything.append(grant._replace(resource=INTENTION, access=WRITE))
    return only(*_last_of_each([*everything, *map(Grant.weaker, grants)]))


def _last_of_each(grants: Iterable[Grant]) -> Iterable[Grant]:
    return {grant._replace(access=DENY): grant for grant in grants}.values()


def _rule(grant: Grant) -> str:
    access = access_keyword(grant.access)
    if grant.resource in SINGLETON_RESOURCES:
        return f'{grant.resource} = "{access}"'
    block, field = ("service", "intentions") if grant.resource == INTENTION else (grant.resource, "policy")
    return f'{block}{"_prefix" if grant.is_prefix else ""} "{grant.name}" {{ {field} = "{access}" }}'
