"""Names chosen by callers cannot increase the counters' cardinality."""

from proxy.http.counters import GRPC_METHODS_MAX, HttpCounters
from tests.unit.proxy.http.h2.support_inbound import setting


def test_unregistered_methods_are_counted_together() -> None:
    counters = HttpCounters()
    for number in range(1000):
        counters.request(f"METHOD-{number}", 200, 0.001, "app")
    counters.request("GET", 200, 0.001, "app")
    counters.request("", 408, 0.001, "timeout")
    counters.request("other", 200, 0.001, "app")
    assert counters.requests == {("other", 200, "app"): 1001, ("GET", 200, "app"): 1, ("", 408, "timeout"): 1}
    assert counters.latency_count == 1003


def test_grpc_methods_beyond_the_limit_are_counted_together() -> None:
    counters = HttpCounters()
    for number in range(1000):
        counters.grpc(b"/s/%d" % number, b"0", "app")
    assert len(counters.grpc_calls) == GRPC_METHODS_MAX + 1
    assert counters.grpc_calls["other", "0", "app"] == 1000 - GRPC_METHODS_MAX


async def test_arbitrary_http2_methods_cannot_exhaust_memory() -> None:
    async with setting() as s:
        for number in range(50):
            s.client.conn.send_headers(
                2 * number + 1,
                [(":method", f"X{number}"), (":scheme", "http"), (":authority", "db"), (":path", "/")],
                end_stream=True,
            )
        s.client.push()
        await s.step()
        s.connection.terminate()
        assert {method for method, _, _ in s.counters.requests} == {"other"}
