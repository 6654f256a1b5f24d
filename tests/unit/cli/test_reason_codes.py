"""A command's outcome follows an error's reason code, and never a name that its message quotes."""

from pathlib import Path

import pytest

from cli.errors import EXIT_FAILED, EXIT_NO_LEADER, EXIT_UNKNOWN, exit_code_of
from node import errors
from node.api.client.client import error_for
from node.api.http.server.error_responses import node_error
from raftstate.model import reason_codes
from raftstate.model.reason_codes import REASON_HEADER, reason_code

MISLEADING = "outcome-tracker has an unknown field; no cluster leader; 2 of 3 servers are down; ACL not found"


@pytest.mark.parametrize(
    ("error", "exit_code"),
    [
        (errors.BadRequest(MISLEADING), EXIT_FAILED),
        (errors.Refused(MISLEADING, http_status=500), EXIT_FAILED),
        (errors.NoLeader("reworded"), EXIT_NO_LEADER),
        (errors.NoLeader("reworded", lost_quorum=True), EXIT_NO_LEADER),
        (errors.Unreachable("reworded"), EXIT_NO_LEADER),
        (errors.TimedOut("reworded"), EXIT_NO_LEADER),
        (errors.UnknownOutcome("reworded"), EXIT_UNKNOWN),
    ],
)
def test_the_exit_code_follows_the_error_from_a_server_to_the_command(
    error: errors.NodeError, exit_code: int
) -> None:
    response = node_error(errors.from_wire(*errors.to_wire(error)))
    assert exit_code_of(error_for(response.status, response.body, response.headers[REASON_HEADER])) == exit_code


@pytest.mark.parametrize(
    ("status", "text", "code"),
    [
        (500, "rpc error making call: No cluster leader", "no-leader"),
        (403, "rpc error making call: ACL not found", "token-not-found"),
        (403, "Permission denied: the token cannot be checked now because no server responds", "token-unverified"),
        (403, "Permission denied: anonymous token lacks permission 'key:read'", "permission-denied"),
        (500, "duplicate intention found: ALLOW default/web => default/db", "conflict"),
        (500, "invalid config entry kind: mesh", "unknown-kind"),
        (500, "No path to datacenter", "datacenter-unreachable"),
        (400, "unknown operator verb 'mesh.report'; known: raft.status", "unsupported"),
        (400, MISLEADING, "bad-request"),
    ],
)
def test_errors_without_a_code_are_recognized(status: int, text: str, code: str) -> None:
    assert reason_code(None, status, text) == code


def test_the_manual_lists_every_code() -> None:
    manual = (Path(__file__).parents[3] / "docs/reference/http-api.md").read_text()
    codes = [
        code
        for name, code in vars(reason_codes).items()
        if name.isupper() and isinstance(code, str) and code.islower()
    ]
    assert [code for code in codes if f"`{code}`" not in manual] == []
