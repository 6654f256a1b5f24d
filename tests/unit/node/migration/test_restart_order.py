from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from node.api.client.errors import AgentDown, NoLeader
from node.migration.units import restart_order

NAMES = "abc"


class Hosts:
    """Each poll takes a second. ``restarts_at``: when a host's API has a leader. ``lost``: each one's outage."""

    def __init__(self, monkeypatch):
        self.now = 0
        self.restarts_at = {}
        self.lost = {}
        self.errors = {}
        monkeypatch.setattr(restart_order, "polls", self._polls)
        monkeypatch.setattr(restart_order, "time", SimpleNamespace(monotonic=lambda: self.now))
        monkeypatch.setattr(restart_order, "Lictor", lambda _: SimpleNamespace(status=self._status))

    def _polls(self, timeout_s):
        for self.now in range(1000):
            yield

    def _status(self):
        if self.now in self.errors:
            raise self.errors[self.now]
        return SimpleNamespace(awaited_servers=NAMES)

    def _silent_s(self, name):
        outage = self.lost.get(name, ())
        return self.now - outage.start if self.now in outage else 0

    def _health(self, accepted):
        rows = [(name, self._silent_s(name)) for name in NAMES]
        return {"Servers": [{"Name": n, "Voter": True, "Healthy": s < 5, "LastContact": f"{s}s"} for n, s in rows]}

    def _checks(self, name):
        status = "passing" if self._silent_s(name) < 5 else "critical"
        return Mock(fetch=lambda: [{"CheckID": "serfHealth", "Status": status}])

    def _endpoint(self, name):
        api = Mock(endpoint=SimpleNamespace(host=name))
        api.api().copy_with.return_value = api
        api.raft.leader().fetch = lambda: "b:8310" if self.now >= self.restarts_at.get(name, 1000) else ""
        return api

    def restart_time(self, node):
        own = Mock()
        own.health.node_checks = self._checks
        own.raft.health().fetch = self._health
        own.raft.configuration().fetch = lambda: {"Servers": [{"Node": n, "Address": f"{n}:8310"} for n in NAMES]}
        restart_order.await_turn(own, SimpleNamespace(node=node, consul_servers=list(map(self._endpoint, NAMES))))
        return self.now


@pytest.fixture
def hosts(monkeypatch):
    return Hosts(monkeypatch)


def test_a_server_waits_until_the_earlier_ones_have_a_leader_again(hosts):
    hosts.restarts_at = {"a": 3, "b": 7}
    assert [hosts.restart_time(name) for name in NAMES] == [0, 3, 7]


def test_a_server_that_runs_but_does_not_restart_is_passed_over(hosts, capsys):
    assert hosts.restart_time("b") == restart_order.TURN_S_MAX
    assert "continuing without a" in capsys.readouterr().err


@pytest.mark.parametrize(("lost", "node", "restarts_at"), [("a", "b", 203), ("c", "b", 203), ("c", "a", 200)])
def test_no_server_restarts_while_another_is_lost_and_they_keep_their_order(hosts, capsys, lost, node, restarts_at):
    hosts.lost = {lost: range(-2, 200)}
    hosts.restarts_at = {"a": 203}
    assert hosts.restart_time(node) == restarts_at
    assert f"would lose the quorum without {lost}" in capsys.readouterr().err


def test_an_election_is_awaited_but_a_stopped_server_has_no_vote_to_lose(hosts):
    hosts.errors = {0: NoLeader("no leader"), 1: NoLeader("no leader")}
    assert hosts.restart_time("a") == 2
    hosts.lost = {"c": range(-9, 1000)}
    hosts.errors = {50: AgentDown("refused")}
    assert hosts.restart_time("a") == 50
