"""An agent's totals by subset, from which a canary's samples are taken."""

import pytest

from node.observability.traffic import breakdown_ledger
from node.observability.traffic.breakdown_ledger import SubsetTotals
from raftstate.model.proxy.breakdown import BY_INSTANCE, BY_SUBSET, BreakdownRow
from tests.support.traffic.canary import outcomes


def row(subset: str, calls: int, errors: int = 0, by: str = BY_SUBSET, service: str = "shop") -> BreakdownRow:
    return BreakdownRow(service, by, subset, outcomes(calls, errors))


def test_reports_add_up_for_each_named_subset_of_each_service() -> None:
    totals = SubsetTotals()
    totals.record([row("canary", 2, 1), row("canary", 9, by=BY_INSTANCE), row("", 9)])
    totals.record([row("canary", 3, 1), row("canary", 7, service="cart")])
    totals.record([])
    assert totals.rows() == (row("canary", 5, 2), row("canary", 7, service="cart"))


def test_the_subset_that_has_idled_longest_makes_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(breakdown_ledger, "ROWS_MAX", 2)
    totals = SubsetTotals()
    totals.record(row(subset, 1) for subset in "abac")
    assert totals.rows() == (row("a", 2), row("c", 1))
