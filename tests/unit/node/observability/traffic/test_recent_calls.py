"""Which of a pair's requests belong to a period."""

from node.observability.traffic.recent_calls import recent_requests, requests_since
from tests.support.traffic.observed import NOW, pair


def test_a_caller_with_only_an_idle_connection_is_learned_from_its_older_known_requests() -> None:
    idle = pair("web", "api", ("GET", "/a"), ("", ""), at=NOW - 3600, Active=1)
    assert requests_since(idle, NOW) == []
    assert [row["Path"] for row in recent_requests(idle, NOW)] == ["/a"]
