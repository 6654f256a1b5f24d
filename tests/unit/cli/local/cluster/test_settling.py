"""How long a wait lasts for a node that the leader does not list as alive."""

import time
from types import SimpleNamespace

import pytest

from cli.errors import UserFacingError
from cli.local.cluster import settling
from cli.local.cluster.slowness import Slowness
from cli.local.cluster.supervisor import Supervisor

SERVERS = ["s1", "s2", "s3"]
FAILED = "the leader does not list client-1 as alive"


def cluster_with(monkeypatch, disks, failed_polls=1_000_000):
    """Return a cluster whose client is listed as alive after that many polls."""
    polls = []

    def not_alive(cluster, nodes):
        polls.append(nodes)
        return iter([FAILED] if len(polls) <= failed_polls else [])

    monkeypatch.setattr(settling, "_not_alive", not_alive)
    return SimpleNamespace(
        polls=polls,
        servers=SERVERS,
        layout=SimpleNamespace(workloads=()),
        connected_nodes=lambda: [*SERVERS, "client-1"],
        has_leader=lambda name: True,
        slow_servers=lambda: {name: Slowness(disk_s) for name, disk_s in zip(SERVERS, disks, strict=False)},
    )


def test_without_slow_servers_a_failed_node_is_an_error(monkeypatch):
    with pytest.raises(UserFacingError, match=FAILED):
        settling.settle(cluster_with(monkeypatch, []), 0.1)


@pytest.mark.parametrize("disks", [[3600], [0.05, 0.05, 0.05]])
def test_servers_that_can_still_write_are_waited_for(monkeypatch, capsys, disks):
    cluster = cluster_with(monkeypatch, disks, failed_polls=2)
    settling.settle(cluster)
    assert len(cluster.polls) == 3
    assert not capsys.readouterr().err


@pytest.mark.parametrize(("disks", "timeout_s"), [([3600, 3600], 2.0), ([0.01], 0.2)])
def test_with_slow_servers_a_failed_node_is_a_note(monkeypatch, capsys, disks, timeout_s):
    cluster = cluster_with(monkeypatch, disks)
    settling.settle(cluster, timeout_s)
    assert FAILED in capsys.readouterr().err
    assert len(cluster.polls) < 5


def test_a_wait_for_only_the_nodes_ends_with_a_warning(monkeypatch, capsys):
    settling.settle_nodes(cluster_with(monkeypatch, [], failed_polls=2))
    assert not capsys.readouterr().err
    settling.settle_nodes(cluster_with(monkeypatch, []), 0.1)
    assert FAILED in capsys.readouterr().err


@pytest.mark.parametrize(("disks", "outcome"), [([], ""), ([1, 1, 1], ""), ([60], ""), ([60, 60], "has started")])
def test_a_start_does_not_wait_for_a_write_that_stalled_disks_prevent(monkeypatch, disks, outcome):
    cluster = cluster_with(monkeypatch, disks)
    cluster.pending_step = lambda name: FAILED
    assert Supervisor._start_outcome(cluster, "client-1", time.monotonic(), is_connected=True) == outcome
