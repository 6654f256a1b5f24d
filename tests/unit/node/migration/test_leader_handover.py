"""What the leader verifies before it pauses requests."""

from unittest.mock import Mock

import pytest

from node.migration import handover, leader_handover
from raftstate.model.rows.catalog import PASSING
from raftstate.model.rows.migration import Handover, Stage


def test_a_handover_is_cancelled_if_the_leader_cannot_see_every_consul_server(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It would take the unreachable server for stopped, and locks would have two owners."""
    catalog = Mock(clients=tuple, servers=lambda: ("consul-1", "consul-2"))
    catalog.nodes = dict.fromkeys(catalog.servers(), Mock(status_of=lambda check: PASSING))
    monkeypatch.setattr(handover, "ConsulCatalog", lambda consul: catalog)
    monkeypatch.setattr(leader_handover, "loaded", Mock(side_effect=AssertionError("requests were paused")))
    reachable = Mock()
    reachable.agent.info().fetch.return_value = {"Config": {"NodeName": "consul-1"}}
    consul = Mock()
    consul.at.return_value.running.return_value = [reachable]
    lictor = Mock()
    lictor.status.return_value = Mock(migration=Mock(attempt="first"), handover=Handover("first", (), 60.0))

    leader_handover.continue_handover(consul, lictor)

    (last,) = lictor.write.call_args.args
    assert last.stage is Stage.CANCELLED
    assert "consul-2" in last.error
