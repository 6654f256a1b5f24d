"""A 5xx that the client causes is not an error of the route."""

from node.observability.diagnosis.rules.streaks import server_errors
from proxy.http.counters import RouteCounters
from raftstate.model.proxy.observations import INGRESS, FailureStreak


def test_an_unsupported_http_version_is_a_client_error() -> None:
    counters = RouteCounters()
    for status, origin in ((200, "app"), (505, "malformed"), (505, "app")):
        counters.request(status, origin, b"", 0)
    counts = counters.counts("web", "rpc")
    assert (counts.errors, counts.client_errors) == (1, 1)
    malformed, down = FailureStreak("bad-request", "malformed", 505, INGRESS), FailureStreak("", "app", 503, INGRESS)
    assert server_errors([malformed, down]) == [down]
