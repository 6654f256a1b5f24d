"""Every command that a remedy of ``lictor status`` or ``lictor why`` names is run by a test."""

from __future__ import annotations

import ast

from tests.e2e import (
    test_advice,
    test_advice_cluster,
    test_cross_cluster_traffic,
    test_federation_status,
    test_peering,
)
from tests.support.advice import ROOT, SOURCES, Advice, advice_in, advice_in_source, unquoted_in

IN_OTHER_FILES = {
    Advice("certificate_status.remedy_for", "acme renew"): "tests/hosts/test_acme.py",
    Advice("instance_status.exited_app", "cluster start"): "tests/e2e/test_cluster_from_file.py",
    Advice("probe_reasons.probe_reason", "ca rotate"): "tests/e2e/test_future_root.py",
    Advice("why_remote.no_exported_target", "services export"): "tests/e2e/test_peer_routing.py",
    Advice("redirection._reason", "connect redirect-traffic"): "tests/hosts/test_permissive.py",
    Advice("root_causes._node_problems", "operator autopilot health"): "tests/e2e/test_raft_operators.py",
}
"""Commands that need another kind of cluster, with the file that runs them."""


REPAIRS = {Advice(case.function, case.command) for case in test_advice.REPAIRS}
REPAIRS |= test_advice_cluster.REPAIRS | test_federation_status.REPAIRS | test_cross_cluster_traffic.REPAIRS
REPAIRS |= test_peering.REPAIRS


def untested(advice: set[Advice]) -> set[Advice]:
    """A command that changes something needs a test for each function that names it; any other needs one test."""
    inspections = {case.command for case in test_advice.INSPECTIONS} | test_advice_cluster.INSPECTIONS
    inspections |= test_federation_status.INSPECTIONS | test_cross_cluster_traffic.INSPECTIONS
    return {item for item in advice - REPAIRS - IN_OTHER_FILES.keys() if item.command not in inspections}


def test_every_advised_command_has_a_test() -> None:
    assert not untested(advice_in_source()), "add a case to tests/e2e/test_advice.py"
    for advice, path in IN_OTHER_FILES.items():
        assert ", ".join(f'"{word}"' for word in advice.command.split()) in (ROOT / path).read_text()


def test_every_repair_belongs_to_a_remedy_that_exists() -> None:
    assert advice_in_source() >= REPAIRS


def test_advice_to_run_why_is_typed() -> None:
    """``lictor why`` can only omit the advice to run it from a `WhyRemedy`."""
    functions = {item.function for item in advice_in_source() if item.command == "why"}
    assert functions == {"remedies.why_remedy", "failures._rejection"}, "use node.diagnosis.remedies.why_remedy"


def test_a_new_remedy_is_noticed() -> None:
    source = 'def remedy(a):\n    """For lictor kv get."""\n    return f"to allow it: lictor intentions create {a} b"'
    assert untested(set(advice_in(ast.parse(source), "new"))) == {Advice("new.remedy", "intentions create")}


def test_advised_commands_quote_their_arguments() -> None:
    paths = [path for pattern in SOURCES for path in ROOT.glob(pattern)]
    unquoted = [f"{path}:{value.lineno}" for path in paths for value in unquoted_in(ast.parse(path.read_text()))]
    assert not unquoted, "use shlex.quote: names may contain characters that a shell interprets"


def test_an_unquoted_argument_is_noticed() -> None:
    source = 'f"on {node}: lictor why {shlex.quote(a)} {b}; then check {c}"'
    assert [ast.unparse(item.value) for item in unquoted_in(ast.parse(source))] == ["b"]
