"""Names the sessions that may expire while ``lictor migrate finish`` restarts the servers, and those that end."""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager

from cli.errors import UserFacingError
from cli.terminal.output import note, one_line
from node.api.client.client import ApiClient
from raftstate.model.values.durations import parse_duration_s
lazy from node.api.client.results import SessionRow


@contextmanager
def reported_sessions(api: Callable[[], ApiClient], servers: Collection[str]) -> Iterator[None]:
    """Warn of these servers' sessions that have a TTL. After the block, warn of all their sessions that have ended.

    ``api`` returns a client with this host's token, which changes meanwhile.
    """
    before = [session for session in _list_or_warn(api(), "may expire") or () if session["Node"] in servers]
    for session in filter(_has_ttl, before):
        note(
            f"Warning: {_describe(session)} has a TTL of {one_line(session['TTL'])}. It may expire and lose its "
            "locks, because its holder cannot renew it while the API on that host is down"
        )
    try:
        yield
    except UserFacingError:
        _warn_of_ended(api(), before)
        raise
    _warn_of_ended(api(), before)


def _warn_of_ended(api: ApiClient, before: list[SessionRow]) -> None:
    after = _list_or_warn(api, "have ended") if before else None
    if after is None:
        return
    remaining = {session["ID"] for session in after}
    for session in before:
        if session["ID"] not in remaining:
            note(f"Warning: {_describe(session)} has ended, and has lost any locks: check the program that held it")


def _list_or_warn(api: ApiClient, question: str) -> list[SessionRow] | None:
    try:
        return api.sessions.all().fetch()
    except UserFacingError as error:
        note(f"Warning: cannot tell which sessions {question}: {error}")
        return None


def _has_ttl(session: SessionRow) -> bool:
    try:
        return parse_duration_s(session["TTL"]) > 0
    except ValueError:
        return False


def _describe(session: SessionRow) -> str:
    name = f" ({session['Name']})" if session["Name"] else ""
    return one_line(f"session {session['ID']}{name} on {session['Node']}")
