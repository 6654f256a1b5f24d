"""A finding quotes what a process has said about itself, and claims nothing that nobody has seen."""

import time

import pytest

from node.backend.protocol.action_rpcs import Action, ActionReport
from node.backend.protocol.consensus_rpcs import Consensus, ProbedServer, Renewal, RepairRecord, ServerState
from node.backend.protocol.down_rpcs import DownReport
from node.host.process_state.status import Condition
from node.observability.diagnosis.evidence import Servers
from raftstate.model.rows.catalog import CRITICAL, SERF_HEALTH, Check
from tests.support.diagnosis.evidence import diagnose
from tests.support.diagnosis.findings import app

FULL = {"c": DownReport("c", "No space left on device")}
NO_FILES = "127.0.0.1:80: Too many open files"


def reporting(reason, detail, **fields):
    process = {"Name": "lictor-agent", "Conditions": [{"Reason": reason, "Detail": detail}], **fields}
    return {"Processes": [{"Node": "n1", "Process": process}]}


@pytest.mark.parametrize(
    ("silent_s", "non_voters", "reports", "words"),
    [
        ({"c": 0.1}, "", FULL, "has copied the state"),
        ({"c": 0.1}, "c", FULL, "is copying the state"),
        ({"c": 9.0}, "c", {}, "has stopped responding"),
        ({}, "", {}, "has not rejoined Raft"),
        ({}, "", FULL, "has not rejoined Raft: torn. The agent on c exited 0 s ago: No space left on device"),
    ],
)
def test_a_repair_has_the_stage_that_the_leader_sees(silent_s, non_voters, reports, words):
    servers = Servers(frozenset("abc"), "", {"a": 0.0, "b": 0.0, **silent_s}, frozenset(non_voters))
    consensus = Consensus(repairs=(RepairRecord("c", "torn", time.time()),))
    problems = diagnose(servers=servers, consensus=consensus, down_reports=reports).problems
    (repair,) = (item for item in problems if item.code == "server-repaired")
    assert words in repair.text
    assert ("No space" in repair.text) == ("No space" in words)


@pytest.mark.parametrize(
    ("servers", "code"),
    [
        (Servers(frozenset("abc")), "server-down"),
        (Servers(frozenset("ab"), former=frozenset("c")), "server-removed"),
        (Servers(frozenset("ab")), "agent-down"),
    ],
)
def test_a_node_that_has_exited_keeps_its_code_and_gets_its_error(servers, code):
    (problem,) = diagnose(
        servers=servers, checks=[Check("c", SERF_HEALTH, status=CRITICAL)], down_reports=FULL
    ).problems
    assert problem.code == code
    assert problem.text.endswith("No space left on device")
    assert problem.remedy == "on c: fix that error, then start its agent again"
    assert not diagnose(servers=servers, down_reports=FULL).problems, "it is back, or a copy has sent the report"


def without_leader(state, **fields):
    probed = [ProbedServer("a", "", ServerState.ELECTING), *(ProbedServer(name, "", state) for name in "bc")]
    (problem,) = diagnose(node="a", probed_servers=probed, servers=Servers(lost_quorum="none"), **fields).problems
    return problem


def test_two_damaged_servers_are_named_and_their_data_is_kept():
    reports = {name: DownReport(name, "", f"torn {name}", "there is a leader") for name in "bc"}
    problem = without_leader(ServerState.UNREACHABLE, down_reports=reports)
    assert problem.code == "quorum-lost"
    assert all(f"damaged (torn {name})" in problem.text for name in "bc")
    assert problem.remedy.startswith("keep every server's data directory")


def test_servers_without_data_are_not_reported_as_stopped():
    problem = without_leader(ServerState.NO_DATA)
    assert problem.text.endswith("Running without Raft data: b and c")
    assert "mount the data disk" in problem.remedy


@pytest.mark.parametrize("foreign", ["bc", "b", ""])
def test_the_network_is_blamed_only_if_the_own_cluster_has_a_leader(foreign):
    probed = [ProbedServer(name, "", ServerState.HAS_LEADER, in_other_cluster=name in foreign) for name in "bc"]
    (problem,) = diagnose(node="a", probed_servers=probed, servers=Servers(lost_quorum="none")).problems
    assert problem.code == "node-cut-off"
    assert ("may be the only copy" in problem.text) == (foreign == "bc")
    assert ("RPC port" in problem.remedy) == (foreign != "bc")


def test_an_expired_certificate_has_the_result_of_its_renewal():
    problem = without_leader(ServerState.FINDS_EXPIRED, renewal=Renewal("the CA has leaked", True))
    assert problem.text.endswith("Its renewal fails: the CA has leaked")


def test_an_agent_without_descriptors_explains_only_the_checks_that_did_not_run():
    rows = [app("api", output=NO_FILES), app("db", output="HTTP GET /: 500 Output: Too many open files")]
    problems = diagnose(reporting("out-of-files", "64"), rows).problems
    assert {(item.code, item.service) for item in problems} == {("agent-out-of-files", ""), ("check-failing", "db")}


def test_an_agent_without_descriptors_is_recognized_by_its_check():
    (problem,) = diagnose(rows=[app("api", output=NO_FILES)]).problems
    assert "the application was not tested" in problem.remedy


@pytest.mark.parametrize(
    ("reason", "code"),
    [
        ("dns-blocked", "dns-port-blocked"),
        ("name-taken", "node-name-taken"),
        ("setup-unfinished", "setup-unfinished"),
        ("backup-failing", "backup-failing"),
        ("backups-missing", "backups-missing"),
        ("agent-stuck", "agent-stuck"),
        ("proxy-stuck", "proxy-stuck"),
        ("raft-data-lost", "next-start-fails"),
    ],
)
def test_a_condition_is_listed_once_whichever_way_it_arrives(reason, code):
    own = {"node": "n1", "own_conditions": [Condition(reason, "DETAIL")]}
    for diagnosis in (
        diagnose(reporting(reason, "DETAIL"), **own),
        diagnose(reporting(reason, "DETAIL")),
        diagnose(**own),
    ):
        (problem,) = diagnosis.problems
        assert (problem.code, "DETAIL" in problem.text) == (code, True)


def test_lost_raft_data_is_a_problem_and_an_unknown_condition_is_none():
    (problem,) = diagnose(reporting("raft-data-lost", "deleted", NextStartError="deleted")).problems
    assert problem.severity == "problem"
    assert problem.remedy.startswith("do not stop this server yet")
    assert not diagnose(reporting("of-a-later-release", "text")).problems


@pytest.mark.parametrize(
    ("silent_s", "reports", "codes"),
    [(20.0, {}, ["server-down"]), (20.0, FULL, ["server-down"]), (0.1, {}, [])],
)
def test_a_server_that_still_calls_the_leader_is_not_called_down(silent_s, reports, codes):
    servers = Servers(frozenset("abc"), silent_s={"c": silent_s})
    consensus = Consensus("a", unreachable={"c": "10.0.0.3:8300"})
    findings = diagnose(servers=servers, consensus=consensus, down_reports=reports).findings
    assert [item.code.id for item in findings] == codes
    for item in findings:
        assert ("c is down" in item.text) == bool(reports)
        assert ("10.0.0.3:8300" in item.remedy) == (not reports)


@pytest.mark.parametrize(
    ("story", "is_missing"),
    [
        ("rejoin:c", True),
        ("rejoin:c replace-node:c", True),
        ("rejoin:c replace-node:c replace-node:b", True),
        ("rejoin:c replace-node:c replace-node:c", False),
        ("rejoin:c replace-node:c replace-node:c rejoin:c replace-node:c", True),
    ],
)
def test_missing_data_is_reported_until_the_server_is_back_with_its_disk(story, is_missing):
    steps = [step.split(":") for step in story.split()]
    actions = (Action(kind, at, "", node, lost_data=kind == "rejoin") for at, (kind, node) in enumerate(steps))
    findings = diagnose(actions=ActionReport(tuple(actions))).findings
    assert any(item.code.id == "data-was-missing" for item in findings) == is_missing


def test_the_sidecars_of_an_unresponsive_agent_may_have_old_intentions():
    (problem,) = diagnose(checks=[Check("c", SERF_HEALTH, status=CRITICAL)]).problems
    assert "may still run with their last intentions" in problem.text
