"""How ``lictor check`` interprets the cluster's responses."""

import datetime
from collections.abc import Iterable
from typing import Any

import pytest

from cli.commands.check import cluster
from cli.commands.check.diagnosis import diagnosed
from cli.commands.check.finding import FAILED, OK, WARNING, Finding
from cli.terminal.output import name_list

NOW = datetime.datetime(2026, 6, 1, tzinfo=datetime.UTC)
CLOCK = "the clock of b is 900 s behind the servers': other hosts refuse it"


def _member(name: str, status: int = 1, **tags: str) -> dict[str, Any]:
    return {"Name": name, "Status": status, "Tags": {"lictor": "1.0", **tags}}


def _warning(name: str, text: str) -> dict[str, Any]:
    return {"CheckID": f"_node_warning:{name}", "Node": "b", "Output": text}


def _server(name: str, *, leader: bool = False, healthy: bool = True) -> dict[str, Any]:
    return {"Name": name, "Leader": leader, "Healthy": healthy, "LastContact": "9s"}


def _sidecar(**more: Any) -> dict[str, Any]:
    row = {
        "Instance": "web-1",
        "Node": "a",
        "Ready": True,
        "Trouble": "",
        "CertificateExpires": "2026-06-02T00:00:00Z",
    }
    return row | more


def _port(cause: str = "", text: str = "") -> dict[str, Any]:
    return {"From": "b", "Address": "10.0.0.1:20000", "Cause": cause, "Text": text}


def _roots(ends: str, *, active: bool = True) -> Iterable[Finding]:
    return [cluster.roots({"Roots": [{"Active": active, "NotAfter": ends}]}, NOW)]


THREE = [_server("a", leader=True), _server("b"), _server("c")]


@pytest.mark.parametrize(
    ("found", "status", "words"),
    [
        (cluster.members([_member("a"), _member("b")]), OK, "2 agents, all alive"),
        (cluster.members([_member("a"), _member("b", 4)]), FAILED, "1 of 2 agents are missing: b"),
        (cluster.members([_member("a"), _member("b", 4)], {"b"}), WARNING, "no longer vote: b"),
        (cluster.members([_member("a"), _member("b", lictor="0.9")]), WARNING, "0.9 on b; 1.0 on a"),
        (cluster.warnings([_warning("clock", CLOCK)]), FAILED, "b: the clock of b is 900 s behind"),
        (cluster.warnings([_warning("disk", "400 MiB left")]), WARNING, "b: 400 MiB left"),
        (cluster.warnings([{"CheckID": "service:web-1", "Output": ""}]), OK, "no agent warns about"),
        (cluster.raft({"Servers": THREE, "FailureTolerance": 1}), OK, "a leads 3 servers; failure tolerance 1"),
        (
            cluster.raft({"Servers": THREE[:1], "FailureTolerance": 0}),
            WARNING,
            "a leads 1 server; failure tolerance 0",
        ),
        (cluster.raft({"Servers": THREE[1:], "FailureTolerance": 0}), FAILED, "there is no leader"),
        (
            cluster.raft({"Servers": [*THREE[:2], _server("c", healthy=False)], "FailureTolerance": 0}),
            FAILED,
            "server c is down or far behind; its last contact was 9s ago",
        ),
        (_roots("2036-01-01T00:00:00Z"), OK, "valid until 2036-01-01"),
        (_roots("2026-06-20T00:00:00Z"), WARNING, "valid until 2026-06-20"),
        (_roots("2026-05-20T00:00:00Z"), FAILED, "valid until 2026-05-20"),
        (_roots("2036-01-01T00:00:00Z", active=False), FAILED, "no active root"),
        (cluster.sidecars({"Sidecars": []}, NOW), OK, "no sidecars yet"),
        (cluster.sidecars({"Sidecars": [_sidecar()]}, NOW), OK, "1 sidecar, all ready"),
        (
            cluster.sidecars({"Sidecars": [_sidecar(Ready=False, Trouble="it ended")]}, NOW),
            FAILED,
            "web-1 on a is not",
        ),
        (cluster.sidecars({"Sidecars": [_sidecar(Trouble="it is odd")]}, NOW), WARNING, "it is odd"),
        (
            cluster.sidecars({"Sidecars": [_sidecar(CertificateExpires="2026-05-31T00:00:00Z")]}, NOW),
            FAILED,
            "the certificate of web-1 on a has expired",
        ),
        (cluster.incoming([_port()]), OK, "b can reach the sidecars of this host"),
        (
            cluster.incoming([_port(), _port("timeout", "no answer")]),
            FAILED,
            "b cannot reach 10.0.0.1:20000: no answer",
        ),
        ([cluster.agent({"DebugConfig": {"NodeName": "a", "LictorVersion": "1"}}, "1")], OK, "version 1"),
        (
            [cluster.agent({"DebugConfig": {"NodeName": "a", "LictorVersion": "1"}}, "2")],
            WARNING,
            "this command is version 2",
        ),
    ],
)
def test_a_finding_names_what_is_wrong(found: Iterable[Finding], status: str, words: str) -> None:
    rows = list(diagnosed("", found, ()))
    matching = [one for one in rows if words in one.text]
    assert [one.status for one in matching] == [status], rows
    assert all(one.hint for one in rows if one.status == FAILED)
    worse = {OK: {OK}, WARNING: {OK, WARNING}, FAILED: {OK, WARNING, FAILED}}[status]
    assert {one.status for one in rows} <= worse


def test_long_lists_are_truncated() -> None:
    assert name_list([str(number) for number in range(7)]) == "0, 1, 2, 3, 4 and 2 more"


@pytest.mark.parametrize(("measured", "expected"), [(OK, [WARNING]), (FAILED, [FAILED, FAILED])])
def test_a_problem_of_status_does_not_change_the_exit_code(measured: str, expected: list[str]) -> None:
    problem = {"Cause": "sidecar", "Level": 0, "Service": "web", "Node": "a", "Text": "crashes", "Remedy": "fix"}
    rows = diagnosed("sidecars", [Finding("sidecars", measured, "1 sidecar")], [problem])
    assert [row.status for row in rows] == expected


@pytest.mark.parametrize(("cause", "address"), [("gone", ""), ("no-descriptors", "10.0.0.1:20000")])
def test_a_probe_that_was_not_sent_blames_no_firewall(cause: str, address: str) -> None:
    (finding,) = cluster.incoming([_port(cause, "why") | {"Address": address, "Instance": "web"}])
    assert finding.text == "b cannot test the sidecar of web: why"
    assert "port" not in finding.hint
