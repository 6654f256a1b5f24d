"""When a configuration that Envoy has ACKed counts as in effect."""

from node.api.envoy.drains import POSTPONED_S_MAX, SETTLE_S, Drains


def test_a_version_is_in_effect_once_it_is_acknowledged_and_drained() -> None:
    drains = Drains()
    drains.update(1, is_settled=False, now=0)
    drains.update(1, is_settled=False, now=10)
    assert (drains.in_effect, drains.next_deadline) == (0, None)
    drains.update(1, is_settled=True, now=11)
    drains.update(2, is_settled=True, now=12)
    assert (drains.in_effect, drains.next_deadline) == (0, 11 + SETTLE_S)
    drains.update(2, is_settled=True, now=11 + SETTLE_S)
    assert (drains.in_effect, drains.next_deadline) == (1, 12 + SETTLE_S)


def test_the_drain_begins_after_the_filters_that_envoy_requests_later() -> None:
    drains = Drains()
    drains.update(1, is_settled=True, now=0)
    drains.update(1, is_settled=False, now=0.5)
    drains.update(1, is_settled=True, now=1)
    assert drains.next_deadline == 1 + SETTLE_S


def test_callers_that_keep_changing_postpone_it_only_so_long() -> None:
    drains = Drains()
    for step in range(int(2 * (POSTPONED_S_MAX + SETTLE_S)) + 2):
        drains.update(1, is_settled=step % 2 == 0, now=step / 2)
    assert drains.in_effect == 1
