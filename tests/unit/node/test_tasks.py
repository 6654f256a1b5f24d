"""Timers that share their wake-ups."""

from __future__ import annotations

from node.tasks import next_tick


def test_timers_that_start_at_different_times_fire_together() -> None:
    assert {next_tick(after, 3.0) for after in (30.0, 30.001, 31.5, 32.5)} == {33.0}


def test_a_timer_that_fires_early_does_not_fire_twice() -> None:
    assert next_tick(32.999, 3.0) == 36.0
