from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from node.api.client.errors import NoAgent
from node.migration.units import restart_order

NAMES = ("a", "b", "c")


@pytest.fixture
def servers(monkeypatch):
    """The API on each server's host. It is closed, then has no leader, and then works."""
    lictor = Mock()
    lictor.status().awaited_servers = NAMES
    monkeypatch.setattr(restart_order, "Lictor", lambda _: lictor)
    apis = {name: Mock(endpoint=SimpleNamespace(host=name)) for name in NAMES}
    for api in apis.values():
        api.api().copy_with.return_value = api
        api.raft.leader().fetch.side_effect = [NoAgent("refused"), "", "b:8310"]
    return apis


def polls_before_restart(servers, node, down=""):
    def node_checks(name):
        return Mock(fetch=lambda: [{"CheckID": "serfHealth", "Status": "critical" if name == down else "passing"}])

    own = Mock()
    own.health.node_checks = node_checks
    own.raft.configuration().fetch.return_value = {"Servers": [{"Node": n, "Address": f"{n}:8310"} for n in NAMES]}
    restart_order.await_turn(own, SimpleNamespace(node=node, consul_servers=servers.values()))
    return [api.raft.leader().fetch.call_count for api in servers.values()]


@pytest.mark.parametrize(
    ("node", "down", "polls"), [("a", "", [0, 0, 0]), ("c", "", [3, 3, 0]), ("c", "a", [0, 3, 0])]
)
def test_a_server_waits_until_the_earlier_ones_have_a_leader_again(servers, node, down, polls):
    assert polls_before_restart(servers, node, down) == polls


def test_a_server_that_does_not_restart_is_passed_over(servers, monkeypatch, capsys):
    monkeypatch.setattr(restart_order, "TURN_S_MAX", 0)
    assert polls_before_restart(servers, "b") == [1, 0, 0]
    assert "continuing without a" in capsys.readouterr().err
