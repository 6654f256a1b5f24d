"""Requests are counted as they pass, in pieces of any size; other protocols are left alone."""

from collections.abc import Sequence

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from hypothesis import given
from hypothesis import strategies as st

from proxy.http.counters import HttpCounters
from proxy.http.passive import PassiveHttpCounter

ASK, TELL = "request", "response"
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi"


def counted(*passes: tuple[str, bytes], ends: bool = False) -> tuple[dict[str, HttpCounters], bool]:
    """Return the counters after these bytes, and whether there is more to look at."""
    counters: dict[str, HttpCounters] = {}
    http_counter = PassiveHttpCounter(counters, "web")
    goes_on = all(getattr(http_counter, way)(data) for way, data in passes)
    if ends and goes_on:
        http_counter.ended()
    return counters, goes_on


HTTP1: list[tuple[Sequence[tuple[str, bytes]], dict[tuple[str, int, str], int]]] = [
    ([(ASK, b"GET / HTTP/1.1\r\n\r\n"), (TELL, OK)] * 3, {("GET", 200, "app"): 3}),
    ([(ASK, b"POST /a HTTP/1.1\r\n"), (ASK, b"\r\nbody"), (TELL, b"HTTP/1.0 503 x\r\n\r\n"), (TELL, b"more")],
     {("POST", 503, "app"): 1}),
    ([(ASK, b"PUT / HTTP/1.1\r\n\r\n"), (TELL, b"HTTP/1.1 100 Continue\r\n\r\n"), (ASK, b"x" * 99), (TELL, OK)],
     {("PUT", 200, "app"): 1}),
    ([(ASK, b"PUT / HTTP/1.1\r\n\r\n"), (TELL, b"HTTP/1.1 100 Continue\r\n\r\n" + OK)], {("PUT", 200, "app"): 1}),
    ([(ASK, b"PUT / HTTP/1.1\r\n\r\n"), (TELL, OK), (ASK, b"\0\1late"), (ASK, b"GET / HTTP/1.1\r\n\r\n"), (TELL, OK)],
     {("PUT", 200, "app"): 1, ("GET", 200, "app"): 1}),
    ([(ASK, b"GET /" + b"a" * 9000), (ASK, b" HTTP/1.1\r\n\r\n"), (TELL, OK)], {("GET", 200, "app"): 1}),
    ([(ASK, b"GET / HTTP/1.1\r\n\r\n")], {("GET", 0, "cut"): 1}),
]  # fmt: skip


@pytest.mark.parametrize(("passes", "requests"), HTTP1)
def test_http1_requests_are_observed(
    passes: Sequence[tuple[str, bytes]], requests: dict[tuple[str, int, str], int]
) -> None:
    counters, goes_on = counted(*passes, ends=True)
    assert goes_on
    assert counters["web"].requests == requests


@pytest.mark.parametrize(
    "passes",
    [
        [(ASK, b"\x16\x03\x01\x02\x00\x01")],
        [(ASK, b"*1\r\n$4\r\nPING\r\n")],
        [(ASK, b"GET key\r\n")],
        [(ASK, b"OPTIONS rtsp://a RTSP/1.0\r\n\r\n")],
        [(ASK, b"GET /" + b"a" * 9000), (TELL, b"+OK\r\n")],
        [(TELL, b"220 mail.example ESMTP\r\n")],
        [(TELL, b"HTTP/1.1 400 too slow\r\n\r\n")],
        [(ASK, b"")],
    ],
)
def test_non_http_traffic_is_ignored_immediately(passes: Sequence[tuple[str, bytes]]) -> None:
    assert counted(*passes) == ({}, False)


def test_another_protocol_after_an_upgrade_is_ignored() -> None:
    counters, goes_on = counted((ASK, b"GET / HTTP/1.1\r\n\r\n"), (TELL, b"HTTP/1.1 101 Switching\r\n\r\n\x81"))
    assert (goes_on, counters["web"].requests) == (False, {("GET", 101, "app"): 1})


def conversation() -> list[tuple[str, bytes]]:
    """Return the bytes of four requests by HTTP/2: two plain ones, and two of gRPC, of which one fails."""
    client, server = H2Connection(), H2Connection(H2Configuration(client_side=False))
    client.initiate_connection()
    server.initiate_connection()
    passed = [(ASK, client.data_to_send())]
    server.receive_data(passed[0][1])
    head = [(":method", "POST"), (":scheme", "http"), (":authority", "api"), (":path", "/pay.Cards/Charge")]
    grpc = ("content-type", "application/grpc")
    for answer, trailers in (
        ([(":status", "200")], []),
        ([(":status", "500"), ("x-why", "a" * 300)], []),
        ([(":status", "200"), grpc], [("grpc-status", "0")]),
        ([(":status", "200"), grpc, ("grpc-status", "14")], []),
    ):
        stream = client.get_next_available_stream_id()
        client.send_headers(stream, head)
        client.send_data(stream, b"x" * 5000, end_stream=True)
        passed.append((ASK, client.data_to_send()))
        server.receive_data(passed[-1][1])
        if len(answer) == 3:
            server.send_headers(stream, answer, end_stream=True)
        else:
            server.send_headers(stream, answer)
            server.send_data(stream, b"y" * 7000, end_stream=not trailers)
            if trailers:
                server.send_headers(stream, trailers, end_stream=True)
        passed.append((TELL, server.data_to_send()))
        client.receive_data(passed[-1][1])
    return passed


TALK = conversation()


@given(st.lists(st.integers(1, 6000), min_size=1, max_size=20))
def test_http2_and_grpc_requests_are_observed_however_they_are_split(sizes: list[int]) -> None:
    counters: dict[str, HttpCounters] = {}
    http_counter = PassiveHttpCounter(counters, "web")
    first, *rest = TALK
    assert http_counter.request(first[1][:40])
    talk = [(ASK, first[1][40:]), *rest]
    number = 0
    for way, data in talk:
        while data:
            size = sizes[number % len(sizes)]
            number += 1
            assert getattr(http_counter, way)(data[:size])
            data = data[size:]
    http_counter.ended()
    assert counters["web"].requests == {("", 200, "app"): 3, ("", 500, "app"): 1}
    assert counters["web"].grpc_calls == {("other", "0", "app"): 1, ("other", "14", "app"): 1}


@given(st.lists(st.tuples(st.sampled_from([ASK, TELL]), st.binary(max_size=200)), max_size=8), st.booleans())
def test_arbitrary_bytes_raise_no_error(passes: list[tuple[str, bytes]], http2: bool) -> None:
    begin = [(ASK, TALK[0][1])] if http2 else [(ASK, b"GET / HTTP/1.1\r\n\r\n")]
    counted(*begin, *passes, ends=True)


@pytest.mark.parametrize("first", [0, 1, 0x16, 0xFF])
def test_a_binary_message_without_a_response_is_not_a_failed_request(first: int) -> None:
    """PostgreSQL's cancel request starts with a zero byte, and the server closes without responding."""
    counters: dict[str, HttpCounters] = {}
    counter = PassiveHttpCounter(counters, "web")
    assert not counter.request(bytes([first]) + bytes.fromhex("000010 04d2162e 00000001 00000002"))
    counter.ended()
    assert counters == {}
