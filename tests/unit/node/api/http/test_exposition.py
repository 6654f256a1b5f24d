"""Metrics as text for Prometheus and as Consul's JSON."""

from __future__ import annotations

import json

import pytest

from node.api.http.endpoints import exposition
from node.api.http.endpoints.exposition import Sample, as_json, prometheus
from raftstate import metrics
from raftstate.metrics import counter, timing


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


def test_a_timing_without_recent_values_has_no_quantiles() -> None:
    timing("lictor_a_seconds", "As.", consul="consul.a")
    assert 'consul_a{quantile="0.99"} NaN' in prometheus({}, [])


def test_json_has_consuls_lists() -> None:
    counter("lictor_x_total", "Xs.", "code", consul="consul.x").labels("1").add(2)
    timing("lictor_a_seconds", "As.", consul="consul.a").labels().observe(0.25)
    found = json.loads(json.dumps(as_json([Sample("lictor.raft.term", 7)])))
    assert found["Gauges"] == [{"Name": "lictor.raft.term", "Value": 7, "Labels": {}}]
    assert [(row["Name"], row["Count"], row["Labels"]) for row in found["Counters"]] == [
        ("lictor_x_total", 2, {"code": "1"}), ("consul.x", 2, {}),
    ]  # fmt: skip
    assert [(row["Name"], row["Mean"], row["Sum"]) for row in found["Samples"]] == [
        ("lictor_a_seconds", 0.25, 0.25), ("consul.a", 250, 250),
    ]  # fmt: skip
