"""What a proxy's own certificates prove about the CA."""

import pytest

from node.agent.proxy_config.leaf import RETRY_MAX_S
from node.host.x509 import SKEW
from proxy.identity.ca_progress import BACKDATED_S_MAX, RENEWAL_GRACE_S, CaProgress, issue_time_s


def test_the_constants_agree_with_the_agent_and_the_ca() -> None:
    assert RENEWAL_GRACE_S > RETRY_MAX_S
    assert SKEW.total_seconds() == BACKDATED_S_MAX


@pytest.mark.parametrize(("lifetime_s", "backdated_s"), [(60, 15), (72 * 3600, 300)])
def test_the_issue_time_leaves_out_the_backdating(lifetime_s: int, backdated_s: int) -> None:
    assert issue_time_s(1000, 1000 + lifetime_s) == 1000 + backdated_s


def test_each_certificate_counts_after_the_grace_even_if_it_was_renewed_meanwhile() -> None:
    progress = CaProgress()
    steps = [(1000, 0), (1025, 25), (1025, 34), (1025, 35), (1050, 50), (1050, 60)]
    assert [progress.observe(*step) and progress.worked_at_s for step in steps] == [0, 0, 0, 1000, 0, 1025]


def test_a_certificate_from_a_clock_that_was_ahead_does_not_outlast_its_correction() -> None:
    progress = CaProgress()
    for issued_s, now in [(9000, 0), (9000, 35), (9100, 40), (1000, 50)]:
        progress.observe(issued_s, now)
    for now in range(50, 100):
        progress.observe(1000, now)
        assert progress.worked_at_s == 1000
