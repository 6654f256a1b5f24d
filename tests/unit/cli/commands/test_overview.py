"""How ``lictor status`` prints problems, and which if there are too many."""

import json

import pytest

from cli.commands.observe.overview import PROBLEMS_MAX, problem_lines, status_lines
from node.observability.diagnosis.findings import DEGRADED, REFUSED, STOPPED, WARNING, Problem, worst_first
from raftstate.model.wire import to_json


def lines(problems: list[Problem]) -> list[str]:
    return [line for line, _ in problem_lines(json.loads(to_json(worst_first(problems))))]


def instance_problems(level: int) -> list[Problem]:
    return [Problem("unhealthy", level, f"1 of 2 instances of app-{n}", failing_per_second=1) for n in range(10)]


@pytest.mark.parametrize("cause", ["replication-failing", "link-down", "wan-join", "peering-terminated", "server"])
def test_a_cluster_problem_is_never_cut_off(cause: str) -> None:
    problem = Problem(cause, DEGRADED, "the cluster")
    assert lines([*instance_problems(DEGRADED), problem])[0] == "- the cluster"
    assert lines([*instance_problems(STOPPED), problem])[PROBLEMS_MAX:] == [
        "- the cluster",
        "… and 2 more: lictor status -json, or lictor ui",
    ]


def test_cluster_problems_leave_room_for_the_others() -> None:
    links = [Problem("link-down", STOPPED, f"the link to dc{n}") for n in range(10)]
    printed = lines([*links, Problem("sidecar", STOPPED, "nobody can call db")])
    assert printed[len(links) :] == ["- nobody can call db"]


def test_unused_routes_do_not_hide_failing_calls() -> None:
    routes = [Problem("route", STOPPED, f"a broken route {n}") for n in range(25)]
    denial = Problem("denied", REFUSED, "denied", failing_per_second=4)
    printed = lines([*routes, denial, Problem("port", STOPPED, "calls hang", callers=("web",))])
    assert (printed[0], *printed[PROBLEMS_MAX:]) == (
        "- calls hang",
        "- denied",
        "… and 18 more: lictor status -json, or lictor ui",
    )


def test_a_warning_is_marked() -> None:
    assert lines([Problem("app", WARNING, "slow"), Problem("app", DEGRADED, "down")]) == ["- down", "- Warning: slow"]


def test_the_counts_are_unknown_without_the_catalog() -> None:
    status = dict.fromkeys(("Servers", "Agents", "Services", "Sidecars"), 0) | {"Troubles": [], "Healthy": False}
    assert next(status_lines(status))[0].endswith("are unknown.")
    assert next(status_lines(status | {"Servers": 1}))[0].startswith("1 server, 0 client agents")
