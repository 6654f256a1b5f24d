"""Which Lictor versions the members of a cluster run, from the rows of ``/v1/agent/members``."""

from collections.abc import Iterable

from cli.terminal.output import name_list
from node.version import version_numbers
lazy from node.api.client.results import MemberRow

UNKNOWN = "unknown"
ALIVE = 1
LEFT = 3
"""Values of a member's ``Status``."""


def version_of(member: MemberRow) -> str:
    """Return a member's version as it is shown to users."""
    return member["Tags"].get("lictor") or UNKNOWN


def by_version(members: Iterable[MemberRow]) -> dict[str, list[str]]:
    """Return the names of the live members, grouped by version."""
    groups: dict[str, list[str]] = {}
    for member in members:
        if member["Status"] == ALIVE:
            groups.setdefault(version_of(member), []).append(member["Name"])
    return groups


def mixed_versions(members: Iterable[MemberRow]) -> str:
    """Return a warning that lists the members by version; empty if all live members report the same one."""
    groups = by_version(members)
    if len(groups) < 2:
        return ""
    versions = sorted(groups, key=lambda version: (version == UNKNOWN, version_numbers(version)))
    parts = [f"{version} on {name_list(sorted(groups[version]))}" for version in versions]
    return f"agents run mixed versions: {'; '.join(parts)}"
