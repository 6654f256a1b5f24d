"""A server that is catching up learns whether it is a voter from its peers, not from its own log."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from node.server import joining


class Filling:
    """The membership of a server whose log has come to an old membership, in which it has a vote."""

    async def wait_until_voter(self, _timeout_s: float) -> bool:
        return True


async def test_a_vote_in_an_old_membership_does_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    node: Any = SimpleNamespace(name="server-1", rpc_endpoint="127.0.0.2:8300")
    here = {"ID": node.name, "Address": node.rpc_endpoint, "Voter": True}
    answers: list[list[dict[str, Any]]] = [
        [],
        [{**here, "Address": "127.0.0.3:8300"}],
        [{**here, "Voter": False}],
        [{**here, "ID": "server-2"}],
        [here],
    ]

    async def query_members(*_: object) -> tuple[list[dict[str, Any]], list[str]]:
        return answers.pop(0), []

    monkeypatch.setattr(joining, "query_members", query_members)
    monkeypatch.setattr(joining, "RETRY_INTERVAL_S", 0.0)
    replica: Any = SimpleNamespace(membership=Filling())
    connections: Any = None
    await joining.wait_until_voter(node, (), replica, connections)
    assert not answers
