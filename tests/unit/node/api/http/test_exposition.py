"""Metrics as text for Prometheus and as Consul's JSON."""

import json
import statistics
from unittest.mock import Mock

import pytest

from node.api.http.endpoints import exposition
from node.api.http.endpoints.exposition import Sample, as_json, prometheus
from node.observability.consul_metrics import Intervals
from raftstate import metrics
from raftstate.metrics import counter, timing
from raftstate.model.values import prometheus as text_format


@pytest.fixture(autouse=True)
def _own_registry(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("COUNTERS", "TIMINGS"):
        empty: dict[str, object] = {}
        monkeypatch.setattr(metrics, name, empty)
        monkeypatch.setattr(exposition, name, empty)


def test_gauges_and_counters_with_their_labels() -> None:
    counter("lictor_x_total", "Xs.", "name").labels('a"\\\n').add(2)
    page = prometheus({"lictor.raft.lag": "Lag."}, [Sample("lictor.raft.lag", 3.0, (("follower", "s1"),))])
    assert page == (
        "# HELP lictor_raft_lag Lag.\n# TYPE lictor_raft_lag gauge\n"
        'lictor_raft_lag{follower="s1"} 3\n'
        "# HELP lictor_x_total Xs.\n# TYPE lictor_x_total counter\n"
        'lictor_x_total{name="a\\"\\\\\\n"} 2\n'
    )


def test_a_timing_is_a_histogram_of_seconds_and_consuls_summary_of_milliseconds() -> None:
    writes = timing("lictor_write_seconds", "Writes.", "command", consul={"KVSet": "consul.kvs.apply"})
    for command, seconds in (("KVSet", 0.002), ("KVSet", 0.004), ("Txn", 1.0)):
        writes.labels(command).observe(seconds)
    page = prometheus({}, []).splitlines()
    assert 'lictor_write_seconds_bucket{command="KVSet",le="0.0025"} 1' in page
    assert 'lictor_write_seconds_bucket{command="KVSet",le="+Inf"} 2' in page
    assert 'lictor_write_seconds_sum{command="KVSet"} 0.006' in page
    assert 'consul_kvs_apply{quantile="0.5"} 4' in page
    assert "consul_kvs_apply_sum 6" in page
    assert "consul_kvs_apply_count 2" in page
    assert "# TYPE consul_kvs_apply summary" in page


def test_the_labels_of_a_histogram_are_escaped_once_for_all_buckets(monkeypatch: pytest.MonkeyPatch) -> None:
    timing("lictor_a_seconds", "As.", "name").labels('"').observe(0.25)
    timing("lictor_b_seconds", "Bs.").labels().observe(0.25)
    escaped = Mock(wraps=text_format._escaped)
    monkeypatch.setattr(text_format, "_escaped", escaped)
    page = prometheus({}, []).splitlines()
    assert r'lictor_a_seconds_bucket{name="\"",le="0.25"} 1' in page
    assert 'lictor_b_seconds_bucket{le="0.1"} 0' in page
    assert escaped.call_count == 3, "the buckets, the sum and the count"


def test_the_distribution_of_a_timing_does_not_depend_on_the_order_of_its_values() -> None:
    durations = (0.4, 0.1, 0.9, 0.2, 0.3)
    series = timing("lictor_a_seconds", "As.", consul="consul.a").labels()
    for seconds in durations:
        series.observe(seconds)
    assert 'consul_a{quantile="0.5"} 300' in prometheus({}, []).splitlines()
    found = as_json([], Intervals().last())["Samples"][0]
    expected = (0.1, 0.9, statistics.mean(durations), statistics.pstdev(durations))
    assert (found["Min"], found["Max"], found["Mean"], found["Stddev"]) == pytest.approx(expected)


def test_a_timing_without_recent_values_has_no_quantiles() -> None:
    timing("lictor_a_seconds", "As.", consul="consul.a")
    assert 'consul_a{quantile="0.99"} NaN' in prometheus({}, [])


def test_json_has_consuls_lists() -> None:
    counter("lictor_x_total", "Xs.", "code", consul="consul.x").labels("1").add(2)
    timing("lictor_a_seconds", "As.", consul="consul.a").labels().observe(0.25)
    found = json.loads(json.dumps(as_json([Sample("lictor.raft.term", 7)], Intervals().last())))
    assert found["Gauges"] == [{"Name": "lictor.raft.term", "Value": 7, "Labels": {}}]
    assert [(row["Name"], row["Count"], row["Labels"]) for row in found["Counters"]] == [
        ("lictor_x_total", 2, {"code": "1"}), ("consul.x", 2, {}),
    ]  # fmt: skip
    assert [(row["Name"], row["Mean"], row["Sum"]) for row in found["Samples"]] == [
        ("lictor_a_seconds", 0.25, 0.25), ("consul.a", 250, 250),
    ]  # fmt: skip


def row(intervals: Intervals, kind: str, name: str) -> dict[str, float]:
    """Return the numbers of a row in JSON."""
    [found] = (item for item in as_json([], intervals.last())[kind] if item["Name"] == name)
    return {key: value for key, value in found.items() if key not in ("Name", "Labels")}


ZEROS = dict.fromkeys(("Count", "Rate", "Sum", "Min", "Max", "Mean", "Stddev"), 0)


def test_in_json_consuls_counters_cover_the_last_complete_interval() -> None:
    events = counter("lictor_x_total", "Xs.", "code", consul="consul.x")
    intervals = Intervals()
    events.labels("1").add(100)
    intervals.end_interval()
    events.labels("1").add(20)
    events.labels("2").add(10)
    intervals.end_interval()
    events.labels("1").add(5)
    for _ in range(2):
        found = row(intervals, "Counters", "consul.x")
        assert found == {"Count": 30, "Rate": 3, "Sum": 30, "Min": 1, "Max": 1, "Mean": 1, "Stddev": 0}
    intervals.end_interval()
    assert row(intervals, "Counters", "consul.x")["Count"] == 5
    intervals.end_interval()
    assert row(intervals, "Counters", "consul.x") == ZEROS
    assert [item["Count"] for item in as_json([], intervals.last())["Counters"]] == [125, 10, 0]
    assert "consul_x 135" in prometheus({}, []).splitlines()


def test_in_json_consuls_samples_cover_every_event_of_the_last_complete_interval() -> None:
    writes = timing("lictor_a_seconds", "As.", "command", consul="consul.a")
    intervals = Intervals()
    writes.labels("set").observe(9.0)
    intervals.end_interval()
    milliseconds = [500, 1, *[4] * metrics.RECENT_MAX]
    for value in milliseconds:
        writes.labels("delete" if value == 1 else "set").observe(value / 1000)
    intervals.end_interval()
    writes.labels("set").observe(7.0)
    total = sum(milliseconds)
    spread = {"Min": 1, "Max": 500, "Mean": statistics.mean(milliseconds), "Stddev": statistics.stdev(milliseconds)}
    expected = {"Count": len(milliseconds), "Sum": total, "Rate": total / 10, **spread}
    assert row(intervals, "Samples", "consul.a") == pytest.approx(expected)
    intervals.end_interval()
    intervals.end_interval()
    assert row(intervals, "Samples", "consul.a") == ZEROS
    assert f"consul_a_count {len(milliseconds) + 2}" in prometheus({}, []).splitlines()


def test_the_timestamp_is_the_start_of_the_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.observability.consul_metrics.time.time", lambda: now)
    now = 0.0
    intervals = Intervals()
    for _ in range(2):
        now += 10
        intervals.end_interval()
    assert as_json([], intervals.last())["Timestamp"] == "1970-01-01 00:00:10 +0000 UTC"


def test_a_timing_may_count_events_that_it_does_not_time() -> None:
    timing("lictor_a_seconds", "As.", consul="consul.a", count_events=lambda: 200).labels().observe(0.25)
    page = prometheus({}, []).splitlines()
    assert {"consul_a_count 200", "lictor_a_seconds_count 1", 'consul_a{quantile="0.5"} 250'} <= set(page)
    found = row(Intervals(), "Samples", "consul.a")
    assert (found["Count"], found["Mean"]) == (200, 250)


def test_a_hyphen_does_not_reach_prometheus() -> None:
    assert "\nconsul_root_ca 1\n" in prometheus({"consul.root-ca": "CA."}, [Sample("consul.root-ca", 1)])
