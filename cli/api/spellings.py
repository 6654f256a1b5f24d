"""The warning about a new service whose name is already in use in another case."""

from collections.abc import Iterable, Iterator
from contextlib import suppress

from cli.api.client import Api
from cli.errors import UserFacingError
from raftstate.model.values.input_warnings import warn
from raftstate.model.values.name_case import ANY_CASE_KINDS, Spellings

WAIT_S = 0.5
"""A registration needs no server, so it does not wait long for one."""
SINGLE_READS_MAX = 5
_STALE = {"stale": ""}


def warn_of_other_spellings(api: Api, services: Iterable[str]) -> None:
    """Warn of the services and entries whose names differ from these only in case. Failed reads are ignored."""
    with suppress(UserFacingError):
        for text in _warnings(api.copy_with(wait_s=min(api.wait_s, WAIT_S)), sorted(set(services))):
            warn(text)


def _warnings(api: Api, services: list[str]) -> Iterator[str]:
    registered = Spellings(api.catalog.services(_STALE).fetch())
    for name in services:
        for other in registered.others(name):
            yield f"the service {other!r} differs from {name!r} only in case, so each can get the other's calls"
    for kind in sorted(ANY_CASE_KINDS):
        for name in _candidates(api, kind, services):
            found = api.config.entry(kind, name, _STALE).find()  # only a cluster that ignores case finds another
            if found is not None and found["Name"] != name:
                yield f"{kind} {found['Name']!r} applies to {name!r}, because the names differ only in case"


def _candidates(api: Api, kind: str, services: list[str]) -> Iterable[str]:
    """Return the names to look up. For many, one list of the entries is quicker than a read for each."""
    if len(services) <= SINGLE_READS_MAX:
        return services
    stored = Spellings(entry["Name"] for entry in api.config.entries(kind, _STALE).fetch() or ())
    return filter(stored.others, services)
