"""How much of a server's time the refreshes of one view may take, and how far it may lag."""

import pytest

from node.backend.state_reads.view_hub import refresh_pause_s


@pytest.mark.parametrize("query", ["catalog.node_rows", "health.node"])
def test_the_views_of_anti_entropy_take_a_twentieth_and_lag_by_a_second_at_most(query):
    assert refresh_pause_s(query, 0.02) == pytest.approx(0.4)
    assert refresh_pause_s(query, 2.0) == 1.0


@pytest.mark.parametrize("query", ["catalog.nodes", "catalog.service_names", "health.connect", "intentions.match"])
def test_names_endpoints_and_intentions_stay_current(query):
    assert refresh_pause_s(query, 0.1) <= 0.05
