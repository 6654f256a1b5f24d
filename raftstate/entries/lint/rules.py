"""Unreachable rules in lists where the first match wins: a router's routes and an intention's permissions."""

from collections.abc import Callable, Sequence

from raftstate.entries.kinds.service_intentions import IntentionsEntry, PermissionSchema
from raftstate.entries.kinds.service_router import RouterEntry
from raftstate.entries.lint.matches import contradiction, includes, with_lower_case_headers
from raftstate.entries.lint.view import ClusterView
from raftstate.entries.references import EntryKey
from raftstate.entries.schema import Problems
from raftstate.model.proxy.plan import Match
from raftstate.model.rows.intention import DENY, HTTPMatch, Permission

EARLIER_MAX = 128
"""The maximum number of earlier rules that each rule is compared with."""


def unreachable_in_entry(view: ClusterView, key: EntryKey) -> Problems:
    """Yield the routes or permissions of an entry that no request can reach."""
    parsed = view.parsed(key)
    if isinstance(parsed, RouterEntry):
        yield from _unreachable("Routes", [route.http for route in parsed.routes])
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

    matches = [
        Match(http.path_exact, http.path_prefix, http.path_regex, header=http.header, methods=http.methods)
        for http in conditions
    ]
    return _unreachable("Permissions", matches, shadows)


def _unreachable(
    field: str, rules: Sequence[Match], shadows: Callable[[int, int], bool] = lambda earlier, later: True
) -> Problems:
    """Yield the unreachable rules. ``shadows`` confirms that an earlier, broader rule really hides a later one."""
    matches = [with_lower_case_headers(match) for match in rules]
    for later, match in enumerate(matches):
        if reason := contradiction(match):
            yield f"{field}[{later}]", f"can never match: {reason}"
            continue
        for earlier in range(min(later, EARLIER_MAX)):
            if includes(matches[earlier], match) and shadows(earlier, later):
                reason = f"{field}[{earlier}] comes first and matches all of its requests"
                yield f"{field}[{later}]", f"can never match: {reason}; reorder them, or remove one"
                break
