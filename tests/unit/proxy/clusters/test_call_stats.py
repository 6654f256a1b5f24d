"""An instance is silent after four times its own latency."""

import pytest

from proxy.clusters.call_stats import LATENCY_OFFSET_S, CallStats


@pytest.mark.parametrize("latency_s", [0.9, 1 - LATENCY_OFFSET_S, 1.1], ids=["below", "level 0", "above"])
def test_silence_depends_on_the_usual_latency(latency_s):
    stats = CallStats()
    stats.record_latency(0.0, latency_s)
    for _ in range(3):
        stats.request_started(10.0)
    assert not stats.is_silent(13.0)
    assert stats.is_silent(15.0)
