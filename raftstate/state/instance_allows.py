"""Finds the allows for single instances that contradict a ``service-intentions`` entry. Pure.

An entry does not list the intentions to its service's instances, which take precedence over it. Deleting them along
with a write is no option: one with permissions also denies requests, so that could open access.
"""

import shlex
from collections.abc import Iterable, Mapping

from raftstate.model.rows.intention import (
    ALLOW,
    ALLOW_ALL,
    WILDCARD,
    Intention,
    peer_reference,
    rule_of,
    split_peer_reference,
)
from raftstate.state.intentions import sides_of

COMMANDS_MAX = 20
_Rules = Mapping[str, Intention]
"""By source."""


def contradiction(
    service: str, before: Iterable[Intention], after: Iterable[Intention], to_instances: Iterable[Intention]
) -> str:
    """Return why an entry's sources must not change from ``before`` to ``after``; empty if they may.

    An exception to the stored entry stays valid for as long as the entry says the same about its source.
    """
    old = {row.source_reference: rule_of(row) for row in before}
    new = {row.source_reference: rule_of(row) for row in after}
    pairs = sorted(sides_of(row) for row in to_instances if _allows_anything(row) and _contradicts(row, old, new))
    if not pairs:
        return ""
    commands = [shlex.join(["lictor", "intentions", "delete", *pair]) for pair in pairs[:COMMANDS_MAX]]
    which = "them" if len(pairs) <= COMMANDS_MAX else f"the first {COMMANDS_MAX} of {len(pairs)}"
    return (
        f"service-intentions {service!r} was not changed, because intentions for single instances take precedence "
        f"and would still allow calls. To remove {which}: {'; '.join(commands)}"
    )


def _allows_anything(row: Intention) -> bool:
    rule = rule_of(row)
    return ALLOW in (rule.action, *(permission.action for permission in rule.permissions))


def _contradicts(row: Intention, old: _Rules, new: _Rules) -> bool:
    source = row.source_reference
    callers = [source, *(other for other in (*old, *new) if source in _wider_sources(other))]
    for caller in callers:
        rule = _rule_for(caller, new)
        is_unchanged = bool(old and new) and rule == _rule_for(caller, old)
        if not is_unchanged and rule not in (ALLOW_ALL, rule_of(row)):
            return True
    return False


def _rule_for(caller: str, rules: _Rules) -> Intention | None:
    return next((rules[source] for source in (caller, *_wider_sources(caller)) if source in rules), None)


def _wider_sources(source: str) -> tuple[str, ...]:
    """Return the sources that also match this one's calls, the narrowest first."""
    peer, name = split_peer_reference(source)
    if peer:
        return (peer_reference(peer, WILDCARD),)
    return name.partition(":")[0], WILDCARD
