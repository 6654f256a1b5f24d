"""Stops ``lictor upgrade`` in a cluster that is too old for a rolling upgrade."""

from cli.api.client import Api
from cli.api.member_versions import ALIVE, LEFT, UNKNOWN, version_of
from cli.errors import CliError
from cli.terminal.output import name_list
from node.version import PREVIOUS_RELEASE, is_too_old

_IF_GONE = "If those that have failed will not return, remove them with lictor force-leave. "
_REMEDY = (
    "Nothing was changed. Stop the proxies, agents and servers; install this release; then start them all. "
    "See docs/tasks/rolling-upgrade.md#upgrade-from-an-older-release"
)


def require_previous_release(api: Api, since: str = "") -> None:
    """Raise CliError if a member, or the release that ``-from`` names, is older than the previous release.

    A failed member counts too, because it may return.
    """
    requirement = f"a rolling upgrade needs {PREVIOUS_RELEASE} or later"
    if since and is_too_old(since):
        raise CliError(f"{requirement}, but -from names {since}. {_REMEDY}")
    members = [row for row in api.agent.members().rows() if row["Status"] != LEFT]
    if old := [row for row in members if version_of(row) != UNKNOWN and is_too_old(version_of(row))]:
        names = name_list(sorted(f"{row['Name']} ({version_of(row)})" for row in old))
        if_gone = _IF_GONE if any(row["Status"] != ALIVE for row in old) else ""
        raise CliError(f"{requirement}, but these members are older: {names}. {if_gone}{_REMEDY}")
