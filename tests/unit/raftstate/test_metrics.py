"""The metrics registry: declaration, counting and retention."""

import math

import pytest

from raftstate import metrics
from raftstate.metrics import BOUNDS_S, SERIES_MAX, Timing, counter, quantile, timing


@pytest.fixture(autouse=True)
def _own_registry(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("COUNTERS", "TIMINGS"):
        monkeypatch.setattr(metrics, name, {})


def test_series_are_created_on_first_use_and_unlabelled_ones_immediately() -> None:
    plain, labelled = counter("a_total", "A."), counter("b_total", "B.", "kind")
    assert [values for values, _ in plain.series()] == [()]
    assert labelled.series() == []
    labelled.labels("x").add()
    labelled.labels("x").add(2)
    assert [(values, series.value) for values, series in labelled.series()] == [(("x",), 3)]


def test_a_name_is_declared_once_and_labels_must_match() -> None:
    counter("a_total", "A.")
    with pytest.raises(ValueError, match="declared twice"):
        timing("a_total", "A.")
    with pytest.raises(ValueError, match="has the labels"):
        counter("b_total", "B.", "kind").labels()


def test_untrusted_label_values_cannot_exhaust_memory() -> None:
    many = counter("a_total", "A.", "path")
    for number in range(SERIES_MAX + 50):
        many.labels(str(number)).add()
    assert len(many.series()) == SERIES_MAX + 1
    assert many.labels("one more").value == 50


def test_a_timing_records_count_sum_and_distribution(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 1000.0
    monkeypatch.setattr("raftstate.metrics.time.monotonic", lambda: now)
    taken = Timing()
    for seconds in (0.0005, 0.3, 99.0):
        taken.observe(seconds)
    assert (taken.count, taken.sum_s) == (3, pytest.approx(99.3005))
    assert [bound for bound, count in zip((*BOUNDS_S, math.inf), taken.buckets, strict=True) if count] == [
        0.0005, 0.5, math.inf,
    ]  # fmt: skip
    assert taken.recent() == [0.0005, 0.3, 99.0]
    now += metrics.RECENT_S + 1
    assert taken.recent() == []
    with pytest.raises(RuntimeError), taken.measure():
        raise RuntimeError
    assert taken.count == 4


def test_quantiles() -> None:
    values = [float(number) for number in range(1, 101)]
    assert [quantile(values, share) for share in (0.5, 0.9, 0.99, 1.0)] == [51, 91, 100, 100]
    assert quantile([7.0], 0.99) == 7
    assert math.isnan(quantile([], 0.5))
