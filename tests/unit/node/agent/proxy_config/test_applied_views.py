"""Which indexes a proxy has applied, given the versions that it acknowledges."""

from node.agent.proxy_config.applied_views import PENDING_MAX, STALLED_AFTER_S, AppliedViews, Inputs


def at(index: int) -> Inputs:
    return Inputs({"intentions": index})


def test_an_index_counts_once_its_version_is_acknowledged() -> None:
    applied = AppliedViews()
    applied.record_sent(1, at(10), now=0)
    applied.record_sent(3, at(11), now=1)
    assert applied.inputs is None
    assert applied.record_applied(2)
    assert applied.inputs == at(10)
    assert [applied.is_stalled(now) for now in (STALLED_AFTER_S, 1 + STALLED_AFTER_S)] == [False, True]


def test_an_index_that_changes_no_section_needs_no_acknowledgement() -> None:
    applied = AppliedViews()
    applied.record_sent(1, at(10), now=0)
    applied.record_applied(1)
    assert not applied.record_sent(2, at(10), now=0)
    assert applied.record_sent(1, at(11), now=0)
    assert (applied.inputs, applied.is_waiting) == (at(11), False)


def test_a_paused_proxy_costs_bounded_memory_and_catches_up() -> None:
    applied = AppliedViews()
    for version in range(1, 1000):
        applied.record_sent(version, at(version), now=0)
    applied.record_applied(998)
    assert applied.inputs == at(PENDING_MAX - 1)
    applied.record_applied(999)
    assert applied.inputs == at(999)
