"""What an agent that has lost its address concludes from the leader's responses."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from node.agent.servers import clone_guard
from node.agent.servers.clone_guard import CloneGuard
from node.backend.protocol.wire import encode
from node.errors import ClonedHost, NoLeader

HEARD = encode("node api at 192.0.2.1")
SILENT = encode("")


def connection(address: str, *responses: object) -> SimpleNamespace:
    return SimpleNamespace(local_address=address, call=AsyncMock(side_effect=responses))


@pytest.fixture(autouse=True)
async def first_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clone_guard, "has_address", lambda address: False)
    await CloneGuard(tmp_path, "id", 5.0, Mock(), Mock()).check(connection("192.0.2.1"))


@pytest.mark.parametrize(
    "responses",
    [(SILENT,), (HEARD, SILENT)],
    ids=["silent", "its own late heartbeat"],
)
async def test_it_has_moved(tmp_path: Path, responses: tuple) -> None:
    on_moved = Mock()
    guard = CloneGuard(tmp_path, "id", 600.0, on_moved, Mock())
    await guard.check(connection("192.0.2.2", *responses))
    on_moved.assert_called_once()


async def test_a_copy_waits_for_a_leader_and_stays_refused(tmp_path: Path) -> None:
    guard = CloneGuard(tmp_path, "id", 0.0, Mock(), Mock())
    with pytest.raises(NoLeader):
        await guard.check(connection("192.0.2.2", NoLeader()))
    with pytest.raises(ClonedHost):
        await guard.check(connection("192.0.2.2", HEARD))
    with pytest.raises(ClonedHost, match="node api at"):
        CloneGuard(tmp_path, "id", 0.0, Mock(), Mock())
