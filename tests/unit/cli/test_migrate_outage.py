from queue import Queue
from types import SimpleNamespace

import pytest

from cli.commands.migrate import outage
from cli.commands.migrate.finish import reported_pause, serves_own_host
from raftstate.model.rows.migration import Phase
from tests.support.promises import PATIENCE_S


class Client:
    """A probe whose attempts end when the test says so."""

    def __init__(self):
        self.now = 0.0
        self._waiting = Queue()
        self._outcomes = Queue()

    def probe(self):
        self._waiting.put(None)
        self.now, succeeded = self._outcomes.get()
        return succeeded

    def await_attempt(self):
        self._waiting.get(timeout=PATIENCE_S)

    def end_attempt(self, at, *, succeeded):
        self._outcomes.put((at, succeeded))


@pytest.fixture
def client(monkeypatch):
    client = Client()
    monkeypatch.setattr(outage, "time", SimpleNamespace(monotonic=lambda: client.now))
    monkeypatch.setattr(outage, "INTERVAL_S", 0)
    return client


def measure(client, attempts):
    with outage.Outage(client.probe) as measured:
        client.await_attempt()
        for at, succeeded in attempts:
            client.end_attempt(at, succeeded=succeeded)
            client.await_attempt()
    return measured


@pytest.mark.parametrize(("last_at", "expected"), [(7, "4.0 s"), (21, "15.0 s")])
def test_the_longest_gap_counts_even_if_it_outlasts_the_block(client, last_at, expected):
    measured = measure(client, [(1, True), (2, False), (4, False), (5, True), (6, True)])
    client.end_attempt(last_at, succeeded=True)
    assert measured.duration(PATIENCE_S) == expected


def test_an_outage_that_has_not_ended_is_a_lower_bound(client):
    measured = measure(client, [(1, True), (9, False)])
    assert measured.duration(0) == "at least 8.0 s"
    client.end_attempt(10, succeeded=False)


@pytest.mark.parametrize("phase", Phase)
def test_a_resumed_handover_reports_no_length_of_the_pause(phase, capsys):
    with reported_pause(SimpleNamespace(migration=SimpleNamespace(phase=phase))):
        pass
    assert ("0.0 s" in capsys.readouterr().out) == (phase is Phase.RUNNING)


def test_a_servers_own_host_has_no_api_while_requests_are_paused():
    migration = SimpleNamespace(phase=Phase.FROZEN)
    lictor = SimpleNamespace(status=lambda: SimpleNamespace(migration=migration))
    consul = SimpleNamespace(is_reachable=lambda: True)
    with reported_pause(SimpleNamespace(migration=None), lictor) as paused:
        assert paused.wait(PATIENCE_S)
        assert not serves_own_host(consul, paused)
        migration = None
    assert serves_own_host(consul, paused)
