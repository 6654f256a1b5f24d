"""What ``lictor cluster slow`` and ``heal`` send to which servers, and what outlasts a restart."""

from types import SimpleNamespace

import pytest

from cli.commands.local import faults
from cli.errors import OutcomeUnknown, UsageError
from cli.local.cluster.processes import DEAD, RUNNING
from cli.local.cluster.slowness import Slowness
from cli.local.cluster.supervisor import Supervisor
from cli.main import main


class Cluster(Supervisor):
    """A supervisor without processes."""

    servers = ("s1", "s2")
    layout = None

    def __init__(self, directory):
        self.layout = SimpleNamespace(slowness=directory / "slow.json")
        self.states = dict.fromkeys(self.servers, RUNNING)
        self.sent = {}

    def state(self, name):
        return self.states[name]

    def api(self, name, wait_s):
        def slow_down(disk_s, links):
            self.sent[name] = (disk_s, sorted(links))

        return SimpleNamespace(operator=SimpleNamespace(slow_down=slow_down))

    def heal(self):
        pass

    def has_host_partition(self):
        return False


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    cluster = Cluster(tmp_path)
    monkeypatch.setattr(faults, "federation_of", lambda args: None)
    monkeypatch.setattr(faults, "supervisor_of", lambda args: cluster)
    monkeypatch.setattr(faults, "supervisors_of", lambda args: [cluster])
    monkeypatch.setattr(faults, "targets_of", lambda args: [((cluster, name), name) for name in args.positional])
    monkeypatch.setattr(faults, "CallFaults", lambda supervisor: SimpleNamespace(clear_all=list))
    monkeypatch.setattr(faults, "_processes_in", lambda state, supervisor: [])
    return cluster


def test_flags_add_up_until_the_cluster_is_healed(cluster, capsys):
    assert main(["cluster", "slow", "-disk", "2s", "s1"]) == 0
    assert main(["cluster", "slow", "-bandwidth", "10mbit", "-delay", "10s", "servers"]) == 0
    assert capsys.readouterr().out.splitlines() == [
        "s1: syncs take 2 s longer",
        "s1: syncs take 2 s longer, links carry 10 Mbit/s, links take 10 s each way",
        "s2: links carry 10 Mbit/s, links take 10 s each way",
    ]
    assert main(["cluster", "heal", "-nodes"]) == 0
    assert cluster.sent == {"s1": (2, ["s2"]), "s2": (0, ["s1"])}
    assert main(["cluster", "heal"]) == 0
    assert "At full speed again: s1, s2" in capsys.readouterr().out
    assert cluster.sent == {"s1": (0, []), "s2": (0, [])}
    assert not cluster.layout.slowness.exists()


def test_the_end_of_the_last_slowness_waits_for_the_nodes(cluster, monkeypatch):
    waits = []
    monkeypatch.setattr(faults, "settle_nodes", waits.append, raising=False)
    for words in (["0", "s1"], ["2s", "servers"], ["0", "s1"]):
        assert main(["cluster", "slow", "-disk", *words]) == 0
    assert not waits
    assert main(["cluster", "slow", "-disk", "0", "s2"]) == 0
    assert waits == [cluster]


def test_a_server_that_was_down_is_slow_when_it_returns(cluster):
    cluster.states["s2"] = DEAD
    cluster.slow_down({"s2": Slowness(disk_s=1.0)})
    cluster._restore_slowness("client-1")
    assert cluster.sent == {"s1": (0, [])}
    cluster._restore_slowness("s2")
    assert cluster.sent["s2"] == (1, [])


def test_only_servers_and_existing_links_can_be_slow_within_limits(cluster):
    for words in (["s1"], ["-delay", "11s", "s1"], ["-disk", "1s", "client-1"]):
        assert main(["cluster", "slow", *words]) == 2, words
    cluster.slow_down({"s1": Slowness(delay_s=1.0)})
    cluster.servers = ("s1",)
    cluster.slow_down({"s1": Slowness(disk_s=1.0)})
    for slowness in (Slowness(delay_s=1.0), Slowness(bits_per_s=1e6)):
        with pytest.raises(UsageError, match="only one server"):
            cluster.slow_down({"s1": slowness})


def test_a_request_that_a_starting_node_has_queued_for_too_long_is_repeated(cluster):
    errors = [OutcomeUnknown("timed out")]
    api = cluster.api

    def starting(name, wait_s):
        if errors:
            raise errors.pop()
        return api(name, wait_s)

    cluster.api = starting
    cluster.slow_down({"s1": Slowness(disk_s=1.0)})
    assert cluster.sent["s1"] == (1.0, [])
