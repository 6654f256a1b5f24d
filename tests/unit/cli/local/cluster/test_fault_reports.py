"""What the ``lictor cluster`` commands say about partitioned and paused nodes."""

from types import SimpleNamespace
from unittest.mock import Mock

from cli.commands.local import faults
from cli.local.cluster.mesh import WorkloadStatus, with_node_health
from cli.local.cluster.processes import PAUSED, RUNNING
from cli.main import main


def test_a_second_partition_names_the_reconnected_nodes(monkeypatch, capsys):
    cluster = Mock(names=list("abcd"), find_all=list, partitioned_nodes=lambda: ["a", "b"])
    cluster.has_host_partition.return_value = False
    monkeypatch.setattr(faults, "Elections", Mock())
    monkeypatch.setattr(faults, "unaffected", lambda args, verb: [])
    monkeypatch.setattr(faults, "supervisors_of", lambda args: [cluster])
    monkeypatch.setattr(faults, "federation_of", lambda args: None)
    monkeypatch.setattr(faults, "supervisor_of", lambda args: cluster)
    assert main(["cluster", "partition", "a", "b"]) == 0
    assert not capsys.readouterr().err
    assert main(["cluster", "partition", "b", "c"]) == 0
    assert capsys.readouterr().err.endswith("Reconnected: a\n")


def test_only_a_paused_node_is_reported_as_resumed(monkeypatch, capsys):
    cluster = Mock(state={"a": RUNNING, "b": PAUSED}.get)
    monkeypatch.setattr(faults, "with_former_roles", lambda args, state: args)
    monkeypatch.setattr(faults, "with_host_processes", lambda args, state: args)
    monkeypatch.setattr(faults, "targets_of", lambda args: [((cluster, name), name) for name in args.positional])
    assert main(["cluster", "resume", "a", "b"]) == 0
    assert capsys.readouterr() == ("Resumed b\n", "Note: a was not paused\n")


def test_the_instances_of_a_failed_node_are_critical():
    cluster = Mock()
    rows = [{"Node": "a", "State": "failed"}, {"Node": "b", "State": "alive"}]
    cluster.api().mesh.nodes().fetch.return_value = {"Nodes": rows}
    nodes = [SimpleNamespace(name="s", raft="leader", term=1, leader="")]
    workloads = [WorkloadStatus("web", "service", RUNNING, 1, node, 80, "passing", {}, "web") for node in "ab"]
    assert [item.health for item in with_node_health(cluster, nodes, workloads)] == ["critical", "passing"]
    assert with_node_health(cluster, [], workloads) == workloads
