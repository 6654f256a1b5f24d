"""A terminated peering is reported once, in place of its symptoms."""

from __future__ import annotations

from node.diagnosis.peerings import Peerings
from node.diagnosis.problems import STOPPED, Problem
from raftstate.model.peering import TERMINATED, Peering


def test_a_terminated_peering_replaces_the_problems_of_its_services() -> None:
    other = Problem("not-registered", STOPPED, "not linked", service="api@us.peer")
    symptoms = [
        Problem("not-registered", STOPPED, "not linked", service=f"{name}@eu.peer", callers=("web",))
        for name in ("api", "db")
    ]
    peerings = Peerings([Peering(id="1", name="eu", state=TERMINATED)])
    kept, cause = peerings.merged_with([*symptoms, other])
    assert (kept, cause.cause, cause.level, cause.callers) == (other, "peering-terminated", STOPPED, ("web",))
    assert "api@eu.peer and db@eu.peer" in cause.text
