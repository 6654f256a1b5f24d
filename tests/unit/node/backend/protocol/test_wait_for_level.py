"""An upgraded agent waits for servers that are still starting, but not for older ones."""

import pytest

from node.backend.protocol.levels import level_error, wait_for_level
from node.errors import NoLeader, from_wire, to_wire
from raftstate.model.levels import RequiredLevel

STARTING = from_wire(*to_wire(level_error("it", {"server-3": None})))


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
        ([level_error("it", {"server-2": 1, "server-3": None})], 1),
        ([level_error("an entry that runs an older release", {"server-3": None})], 2),
    ],
)
async def test_it_waits_only_while_the_level_may_still_be_raised(errors, calls, monkeypatch) -> None:
    monkeypatch.setattr("node.backend.protocol.levels.RETRY_S", 0)
    servers = Servers(errors)
    await wait_for_level(servers, RequiredLevel(2, "it"), 30)
    assert servers.calls == calls
