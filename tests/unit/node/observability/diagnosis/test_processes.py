"""The findings about Lictor's own processes and their links to the servers, in ``status`` and ``check``."""

import msgspec
import pytest

from cli.commands.check import cluster
from cli.commands.check.diagnosis import diagnosed
from node.backend.protocol.consensus_rpcs import Consensus, ProbedServer, ServerState, SlowServer
from node.backend.protocol.old_releases import rejected_output, too_old
from node.observability.diagnosis.evidence import Servers
from raftstate.model.rows.catalog import SERF_HEALTH, VERSION_META, Check, Node
from tests.support.diagnosis.evidence import diagnose

UNIT = {"UnitState": "activating (auto-restart)", "IsExpected": True, "IsRunning": False}
FAILS = {"StartFailed": True, "IsRunning": False, "Error": "port 80 is in use"}


def problems(process, **fields):
    row = {"Node": "a", "Process": {"Name": "lictor-gateway@edge", "Service": "edge", **process}}
    return diagnose({"Processes": [row]}, **fields).problems


@pytest.mark.parametrize(
    ("process", "expected"),
    [
        ({"Crashes": 2, "CrashedRecently": True}, []),
        ({"Crashes": 3, "CrashedRecently": True}, [("crash-loop", "problem")]),
        ({"Crashes": 3}, [("crash-loop", "warning")]),
        (FAILS, []),  # nothing says that it is still wanted
        (FAILS | UNIT, [("start-failed", "problem")]),
        (UNIT, [("process-stopped", "warning")]),
        ({"NextStartError": "typo"}, [("next-start-fails", "warning")]),
        ({"Disabled": "disabled"}, [("unit-disabled", "warning")]),
        ({"LostSocket": "agent.sock"}, [("host-socket-missing", "warning")]),
    ],
)
def test_each_state_has_one_finding(process, expected):
    assert [(item.code, item.severity) for item in problems(process)] == expected


@pytest.mark.parametrize(("unit", "remedy"), [({}, "start it again"), (UNIT, "restart lictor-gateway@edge")])
def test_a_proxy_that_is_down_keeps_its_code_and_gets_the_cause(unit, remedy):
    entry = {"Kind": "terminating-gateway", "Name": "edge"}
    (problem,) = problems(FAILS | unit, is_complete=True, entries={("terminating-gateway", "edge"): entry})
    assert problem.code == "gateway-not-running"
    assert "port 80 is in use" in problem.text
    assert remedy in problem.remedy


@pytest.mark.parametrize(
    ("states", "code"),
    [
        ("unreachable unreachable", "quorum-lost"),
        ("up rejects", "quorum-lost"),
        ("up up", "quorum-lost"),
        ("electing unreachable", "quorum-lost"),
        ("electing electing", "quorum-lost"),
        ("bans has-leader", "node-expelled"),
        ("has-leader unreachable", "node-cut-off"),
        ("untrusted rejects", "node-rejected"),
        ("finds-expired unreachable", "node-certificate-expired"),
        ("looks-expired looks-expired", "servers-look-expired"),
    ],
)
def test_recovery_is_advised_only_if_the_others_may_be_lost(states, code):
    probed = [ProbedServer(name, "", ServerState(state)) for name, state in zip("bc", states.split(), strict=True)]
    (problem,) = diagnose(node="a", probed_servers=probed, servers=Servers(lost_quorum="no leader")).problems
    assert problem.code == code
    assert ("raft recover" in problem.remedy) == (code == "quorum-lost" and states != "electing electing")


def test_a_rejected_release_is_named_instead_of_the_network():
    probed = [ProbedServer("b", "", ServerState.HAS_LEADER, too_old("b"))]
    (cut_off,) = diagnose(node="a", probed_servers=probed, servers=Servers(lost_quorum="no leader")).problems
    output = rejected_output(Node("c", "", meta={VERSION_META: "0.13.0"}))
    checks = [Check(node, SERF_HEALTH, output=output) for node in "cd"]
    failed = diagnose(servers=Servers(frozenset("abc")), checks=checks, rejected_nodes=frozenset("cd")).problems
    assert {problem.code for problem in failed} == {"server-down", "agent-down"}
    for problem in (cut_off, *failed):
        assert "Lictor before 0.15.0" in problem.text or "Lictor 0.13.0" in problem.text
        assert "#upgrade-from-an-older-release" in problem.remedy


def test_slow_disks_and_links_are_named_with_and_without_a_leader():
    consensus = Consensus("a", slow_disks=(SlowServer("a", 0.42),), slow_links=(SlowServer("b", 1.5),))
    disk, link = sorted(diagnose(consensus=consensus).problems, key=lambda problem: problem.code)
    assert "the disk of server a is slow: a sync takes 0.4 s" in disk.text
    assert "between server b and the leader a is slow" in link.text
    probed = [ProbedServer("a", "", ServerState.ELECTING), ProbedServer("b", "", ServerState.SLOW_DISK)]
    found = diagnose(node="a", probed_servers=probed, servers=Servers(lost_quorum="no leader")).problems
    assert [(problem.code, problem.node) for problem in found] == [("quorum-lost", ""), ("server-disk-slow", "b")]
    assert "a majority of the servers is running with its data (a and b)" in found[0].text
    assert "do not recover the cluster" in found[0].remedy


def test_a_lost_quorum_quotes_why_each_server_cannot_be_reached():
    errors = {"b": "Connection refused", "c": "no response"}
    probed = [ProbedServer(name, "", ServerState.UNREACHABLE, error) for name, error in errors.items()]
    (problem,) = diagnose(node="a", probed_servers=probed, servers=Servers(lost_quorum="no leader")).problems
    assert problem.text.endswith("a cannot connect to b (Connection refused) and c (no response)")


def test_lossy_links_are_listed_under_their_common_end():
    links = [{"Node": node, "Server": server, "Loss": 0.1} for node, server in ("ab", "ba", "cb")]
    (problem,) = diagnose({"LossyLinks": links}).problems
    assert (problem.code, problem.node) == ("server-link-lossy", "b")


def test_check_fails_for_a_dead_server_with_only_the_advice_of_status():
    found = diagnose(servers=Servers(frozenset("abc"), silent_s={"c": 9})).problems
    troubles = msgspec.to_builtins(found)
    servers = [{"Name": name, "Leader": name == "a", "Healthy": name != "c", "LastContact": "9s"} for name in "abc"]
    lines = list(diagnosed("raft", cluster.raft({"Servers": servers, "FailureTolerance": 1}), troubles))
    assert lines[0].status == "failed"
    assert [line.hint for line in lines if line.hint] == [found[0].remedy]
