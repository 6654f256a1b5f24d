"""An upgraded agent waits for servers that are still starting, but not for older ones."""

from __future__ import annotations

import pytest

from node.errors import BadRequest, NoLeader
from node.levels import OLDER_RELEASE, UNRESPONSIVE, level_error, wait_for_level
from raftstate.model.levels import RequiredLevel

STARTING = level_error("it", [f"server-3 {UNRESPONSIVE}"])


class Servers:
    def __init__(self, errors):
        self.errors = list(errors)
        self.calls = 0

    async def operator(self, name, params):
        self.calls += 1
        if self.errors:
            raise self.errors.pop(0)
        return 2


@pytest.mark.parametrize(
    ("errors", "calls"),
    [
        ([], 1),
        ([NoLeader(), STARTING, STARTING], 4),
        ([level_error("it", [f"server-2 {OLDER_RELEASE}", f"server-3 {UNRESPONSIVE}"])], 1),
        ([BadRequest("unknown RPC")], 1),
    ],
)
async def test_it_waits_only_while_the_level_may_still_be_raised(errors, calls, monkeypatch) -> None:
    monkeypatch.setattr("node.levels.RETRY_S", 0)
    servers = Servers(errors)
    await wait_for_level(servers, RequiredLevel(2, "it"), 30)
    assert servers.calls == calls
