"""How much of a server's time the refreshes of one view may take, and how far it may lag."""

import pytest

from node.backend.state_reads.view_hub import refresh_pause_s


@pytest.mark.parametrize("query", ["catalog.nodes", "catalog.service_names"])
def test_the_lists_of_a_large_catalog_take_a_twentieth_and_lag_by_a_second_at_most(query):
    assert refresh_pause_s(query, 10_000, 0.02) == pytest.approx(0.4)
    assert refresh_pause_s(query, 1_000_000, 2.0) == 1.0


@pytest.mark.parametrize(
    ("query", "rows"), [("catalog.service_names", 100), ("health.connect", 10_000), ("intentions.match", 10_000)]
)
def test_small_lists_endpoints_and_intentions_stay_current(query, rows):
    assert refresh_pause_s(query, rows, 0.1) <= 0.05
