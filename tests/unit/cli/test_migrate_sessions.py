"""What ``lictor migrate finish`` says about the sessions on the servers' hosts."""

from unittest.mock import Mock

import pytest

from cli.commands.migrate.units.sessions import reported_sessions
from cli.errors import CliError, UserFacingError

SESSIONS = [
    {"ID": "renewed", "Name": "patroni", "Node": "server-1", "TTL": "30s"},
    {"ID": "expired", "Name": "", "Node": "server-2", "TTL": "10s"},
    {"ID": "kept", "Name": "", "Node": "server-1", "TTL": ""},
    {"ID": "lost", "Name": "", "Node": "server-2", "TTL": "0s"},
    {"ID": "of-a-client", "Name": "", "Node": "host-1", "TTL": "10s"},
]
SERVERS = ("server-1", "server-2")


def api_with(*responses: object) -> Mock:
    return Mock(**{"return_value.sessions.all.return_value.fetch.side_effect": responses})


def named(capsys: pytest.CaptureFixture[str], text: str) -> list[str]:
    lines = capsys.readouterr().err.splitlines()
    assert all(text in line for line in lines)
    return [line.split()[2] for line in lines]


def test_sessions_with_a_ttl_are_named_before_and_those_that_ended_after(capsys: pytest.CaptureFixture[str]) -> None:
    with reported_sessions(api_with(SESSIONS, [SESSIONS[0], SESSIONS[2]]), SERVERS):
        assert named(capsys, "has a TTL of") == ["renewed", "expired"]
    assert named(capsys, "has ended") == ["expired", "lost"]


def test_ended_sessions_are_also_named_if_the_command_fails(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(UserFacingError, match="timed out"), reported_sessions(api_with(SESSIONS[2:], []), SERVERS):
        raise CliError("timed out")
    assert named(capsys, "has ended") == ["kept", "lost"]


def test_a_failed_read_is_not_taken_for_ended_sessions(capsys: pytest.CaptureFixture[str]) -> None:
    with reported_sessions(api_with(SESSIONS[2:], CliError("no leader")), SERVERS):
        pass
    assert capsys.readouterr().err == "Warning: cannot tell which sessions have ended: no leader\n"
