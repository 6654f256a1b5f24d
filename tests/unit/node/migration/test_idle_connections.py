"""The mirror reuses its connections for reads, and never risks a write on one."""

import socket
import threading
from contextlib import closing, contextmanager
from types import SimpleNamespace

import pytest

from node.api.client import idle_connections
from node.api.client.client import ApiClient
from node.api.client.idle_connections import IdleConnections

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n[]"


@contextmanager
def client(*connections):
    """Yield a client that may not retry, and its requests. Each connection has these responses, and then closes."""
    requests = []
    threads = []

    def serve(number, sock):
        with sock:
            for response in connections[number]:
                if not (request := sock.recv(65536)):
                    return
                requests.append((number, request.split()[0].decode()))
                sock.sendall(response)

    def connect(timeout_s):
        ours, theirs = socket.socketpair()
        threads.append(threading.Thread(target=serve, args=(len(threads), theirs)))
        threads[-1].start()
        return ours

    with closing(IdleConnections()) as idle:
        yield ApiClient(wait_s=0, connect=connect, idle=idle), requests
    for thread in threads:
        thread.join()


def test_copies_of_a_client_share_a_connection_until_it_is_closed():
    with client([OK, OK], [OK, b""], [OK]) as (api, requests):
        for _ in range(4):
            assert api.copy_with(token="other").get("/v1/kv/").json() == []
    assert [number for number, _ in requests] == [0, 0, 1, 1, 2]


def test_a_write_gets_a_new_connection():
    with client([OK, b""], [OK, OK]) as (api, requests):
        api.get("/v1/kv/")
        api.put("/v1/txn")
        api.get("/v1/kv/")
    assert requests == [(0, "GET"), (1, "PUT"), (1, "GET")]


@pytest.mark.parametrize("first", [OK.replace(b"OK", b"OK\r\nConnection: close"), OK + OK, OK + b"HTT", OK + b"junk"])
def test_a_connection_in_an_unknown_state_is_not_reused(first):
    with client([first, OK], [OK]) as (api, requests):
        api.get("/v1/kv/")
        api.get("/v1/kv/")
    assert requests == [(0, "GET"), (1, "GET")]


def test_a_connection_is_not_reused_after_a_long_pause(monkeypatch):
    monkeypatch.setattr(idle_connections, "IDLE_S_MAX", -1)
    with client([OK, OK], [OK]) as (api, requests):
        api.get("/v1/kv/")
        api.get("/v1/kv/")
    assert requests == [(0, "GET"), (1, "GET")]


@pytest.mark.parametrize(
    ("is_closed", "idle_s", "is_reused"), [(False, 0, True), (True, 0, False), (False, 1, False)]
)
def test_a_command_writes_only_on_a_fresh_open_connection(is_closed, idle_s, is_reused, monkeypatch):
    ours, theirs = socket.socketpair()
    monkeypatch.setattr(idle_connections, "time", SimpleNamespace(monotonic=iter([0, idle_s, idle_s]).__next__))
    with ours, theirs, closing(IdleConnections(for_writes=True)) as idle:
        idle.keep("agent", ours)
        if is_closed:
            theirs.close()
        assert (idle.take_for_write("agent") is ours) == is_reused
