"""Unreachable rules in lists where the first match wins: a router's routes and an intention's permissions."""

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from raftstate.entries.kinds.service_intentions import IntentionsEntry, PermissionSchema
from raftstate.entries.kinds.service_router import RouterEntry
from raftstate.entries.lint.matches import contradiction, includes, with_lower_case_headers
from raftstate.entries.lint.view import ClusterView
from raftstate.entries.references import EntryKey
from raftstate.entries.schema import Problems
from raftstate.model.proxy.aliases import with_aliases
from raftstate.model.proxy.plan import Match
from raftstate.model.rows.intention import DENY, HTTPMatch, Permission

EARLIER_MAX = 128
"""The maximum number of earlier rules that each rule is compared with."""
_HIDDEN = "can never match: {earlier} comes first and matches all of its requests"
_HIDDEN_AS_ALIAS = "can never match: {earlier} comes first and denies all of its requests, as other spellings"
_ONLY_ALIASES = "can never match as written: {earlier} comes first, and leaves it only other spellings"


def unreachable_in_entry(view: ClusterView, key: EntryKey) -> Problems:
    """Yield the routes or permissions of an entry that no request can reach."""
    parsed = view.parsed(key)
    if isinstance(parsed, RouterEntry):
        matches = [with_lower_case_headers(route.http) for route in parsed.routes]
        yield from _unreachable(
            "Routes", matches, lambda earlier, later: _HIDDEN if includes(matches[earlier], matches[later]) else ""
        )
    elif isinstance(parsed, IntentionsEntry):
        for number, source in enumerate(parsed.sources or ()):
            for at, text in unreachable_permissions(source.permissions or ()):
                yield f"Sources[{number}].{at}", text


def unreachable_permissions(permissions: Sequence[Permission | PermissionSchema]) -> Problems:
    """Yield the permissions of an intention that no request can reach."""
    conditions = [permission.http or HTTPMatch() for permission in permissions]

    def shadows(earlier: int, later: int) -> bool:
        if permissions[earlier].jwt is not None:
            return False  # the next permission may accept other tokens
        if permissions[earlier].action == DENY:
            return True
        # An allow rule matches fewer requests than its conditions suggest; see `proxy.authz.permission`.
        misses_connect = not conditions[earlier].methods and "CONNECT" in map(str.upper, conditions[later].methods)
        misses_absent = permissions[later].action == DENY and any(
            header.invert for header in conditions[earlier].header
        )
        return not (misses_connect or misses_absent)

    def problem(earlier: int, later: int) -> str:
        first = matches[earlier]
        denies = permissions[earlier].action == DENY
        restricts = permissions[later].action == DENY or permissions[later].jwt is not None
        if not shadows(earlier, later):
            return ""
        if includes(first, matches[later]):
            leaves_aliases = restricts and not denies and not includes(first, with_aliases(matches[later]))
            return _ONLY_ALIASES if leaves_aliases else _HIDDEN
        is_alias = denies and permissions[later].action != DENY and _covers_as_alias(first, matches[later])
        return _HIDDEN_AS_ALIAS if is_alias else ""

    matches = [
        with_lower_case_headers(
            Match(http.path_exact, http.path_prefix, http.path_regex, header=http.header, methods=http.methods)
        )
        for http in conditions
    ]
    return _unreachable("Permissions", matches, problem)


def _covers_as_alias(denial: Match, allow: Match) -> bool:
    widened = with_aliases(denial)
    if allow.path_exact and ";" not in allow.path_exact + denial.path_regex:
        return includes(widened, allow)
    ignores_case = not denial.path_regex and (denial.path_exact + denial.path_prefix).isascii()
    return includes(replace(denial, methods=widened.methods, case_insensitive=ignores_case), allow)


def _unreachable(field: str, matches: Sequence[Match], problem: Callable[[int, int], str]) -> Problems:
    """Yield the unreachable rules. ``problem`` returns how an earlier rule hides a later one, if it does."""
    for later, match in enumerate(matches):
        if reason := contradiction(match):
            yield f"{field}[{later}]", f"can never match: {reason}"
            continue
        for earlier in range(min(later, EARLIER_MAX)):
            if text := problem(earlier, later):
                reason = text.format(earlier=f"{field}[{earlier}]")
                yield f"{field}[{later}]", f"{reason}; reorder them, or remove one"
                break
