"""A cluster is bootstrapped once, and only if all initial servers have empty disks; otherwise its state is kept."""

import pytest
from msgspec.structs import replace

from node.server.membership.bootstrap import BOOTSTRAPPED, EMPTY, JOINING, MEMBER, BootstrapStatus, Step, decide
from raftstate.raft.membership import Member

NAMES = ("a", "b", "c")
INITIAL = frozenset(NAMES)
MEMBERS = tuple(Member(name, f"{name}:8300") for name in NAMES)
BLANK = BootstrapStatus(EMPTY, initial_servers=NAMES)
NEW = BootstrapStatus(BOOTSTRAPPED, "x", MEMBERS, NAMES)
STATE = BootstrapStatus(MEMBER, "x", MEMBERS, NAMES)


def step_of(name: str, disks: dict[str, BootstrapStatus | None], initial_servers: frozenset[str] = INITIAL) -> Step:
    """The next step of one server; None stands for a server that does not run."""
    own = disks[name]
    assert own is not None
    others = {server: standing for server, standing in disks.items() if server != name}
    answers = {server: standing for server, standing in others.items() if standing is not None}
    return decide(name, own, answers, dict.fromkeys(others.keys() - answers.keys(), "no route"), initial_servers)


def test_the_first_server_by_name_bootstraps_when_all_are_empty() -> None:
    disks: dict[str, BootstrapStatus | None] = dict.fromkeys(NAMES, BLANK)
    assert [step_of(name, disks).action for name in NAMES] == ["bootstrap", "wait", "wait"]


def test_other_servers_copy_the_initial_entries_and_start_once_all_have_them() -> None:
    disks: dict[str, BootstrapStatus | None] = {"a": NEW, "b": BLANK, "c": BLANK}
    assert [step_of(name, disks).action for name in NAMES] == ["wait", "adopt", "adopt"]
    disks |= {"b": NEW}
    assert [step_of(name, disks).action for name in NAMES] == ["wait", "wait", "adopt"]
    disks |= {"c": NEW}
    assert [step_of(name, disks).action for name in NAMES] == ["start"] * 3
    assert step_of("c", disks | {"a": STATE}).action == "start", "one that has started does not stop the others"


@pytest.mark.parametrize("missing", NAMES)
def test_no_server_bootstraps_while_an_initial_server_is_missing(missing: str) -> None:
    disks: dict[str, BootstrapStatus | None] = {name: None if name == missing else BLANK for name in NAMES}
    for name in set(NAMES) - {missing}:
        step = step_of(name, disks)
        assert step.action == "wait"
        assert missing in step.reason


@pytest.mark.parametrize("empty", ["a", "b", "c", "ab", "ac", "bc"])
def test_an_empty_server_rejoins_a_server_that_has_state(empty: str) -> None:
    disks: dict[str, BootstrapStatus | None] = {name: BLANK if name in empty else STATE for name in NAMES}
    for name in empty:
        step = step_of(name, disks)
        assert (step.action, step.source in empty) == ("rejoin", False)
        # Also while the other empty ones do not run, and once another one is on its way back.
        for other in set(empty) - {name}:
            assert step_of(name, disks | {other: None}).action == "rejoin"
            assert step_of(name, disks | {other: BootstrapStatus(JOINING)}).action == "rejoin"


def test_empty_servers_wait_while_the_one_with_state_is_down() -> None:
    disks: dict[str, BootstrapStatus | None] = {"a": BLANK, "b": BLANK, "c": None}
    assert step_of("a", disks).action == "wait"
    assert "may hold existing state" in step_of("a", disks).reason


@pytest.mark.parametrize("memory", [{"was_member": True}, {"former_members": MEMBERS}])
def test_one_host_that_remembers_a_cluster_stops_all_until_any_has_permission(memory: dict[str, object]) -> None:
    disks: dict[str, BootstrapStatus | None] = {"a": BLANK, "b": BLANK, "c": replace(BLANK, **memory)}
    assert [step_of(name, disks).action for name in NAMES] == ["ask"] * 3
    assert step_of("b", disks | {"a": NEW}).action == "ask", "an older release bootstraps without asking"
    disks["b"] = replace(BLANK, may_start_over=True)
    assert [step_of(name, disks).action for name in NAMES] == ["bootstrap", "wait", "wait"]


def test_a_server_that_the_cluster_does_not_know_joins_it() -> None:
    disks: dict[str, BootstrapStatus | None] = dict.fromkeys(NAMES, STATE)
    disks["d"] = BLANK
    assert step_of("d", disks).action == "join"
    added = BootstrapStatus(MEMBER, "x", (*MEMBERS, Member("d", "d:8300", voter=False)), NAMES)
    assert step_of("d", dict.fromkeys(NAMES, added) | {"d": BLANK}).action == "join", "it never voted"
    assert step_of("d", {"a": BLANK, "b": None, "d": BLANK}).action == "wait", "it is no founder"


def test_servers_from_two_different_clusters_are_reported() -> None:
    other = BootstrapStatus(MEMBER, "y", MEMBERS, NAMES)
    step = step_of("a", {"a": BLANK, "b": STATE, "c": other})
    assert step.action == "wait"
    assert "b to x" in step.reason
    assert "c to y" in step.reason
    assert step_of("a", {"a": NEW, "b": other, "c": NEW}).action == "wait"


def test_initial_servers_must_agree_on_who_they_are() -> None:
    two = BootstrapStatus(EMPTY, initial_servers=("a", "b"))
    step = step_of("a", {"a": BLANK, "b": BLANK, "c": two})
    assert step.action == "wait"
    assert "different initial servers (a, b)" in step.reason


def test_a_released_version_cluster_without_an_id_is_still_rejoined() -> None:
    old = BootstrapStatus(MEMBER, "", MEMBERS)
    assert step_of("a", {"a": BLANK, "b": old, "c": old}).action == "rejoin"
    assert step_of("a", {"a": BLANK, "b": old, "c": STATE}).action == "rejoin"
