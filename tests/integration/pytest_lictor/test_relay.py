"""The relay between real clients and servers, without a mesh."""

import asyncio
import json
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from http.client import HTTPConnection, HTTPResponse, IncompleteRead
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import grpc
import pytest

from pytest_lictor import Endpoint
from pytest_lictor.explore.baseline import Baseline
from pytest_lictor.explore.calls import Edge, Status, parse_faults
from pytest_lictor.explore.connection import Connection
from pytest_lictor.explore.protocols import http2
from pytest_lictor.explore.protocols.http1 import operation_of
from pytest_lictor.explore.protocols.http2 import Http2
from pytest_lictor.explore.relay import Relay
from tests.support.apps.postgres import postgres_as
from tests.support.promises import PATIENCE_S, wait_until


@pytest.fixture
def relay():
    with closing(Relay()) as started:
        yield started


def relayed(relay, port):
    """Return the port that an app gets instead of its upstream's."""
    with socket.create_connection(("127.0.0.1", relay.port)) as launcher, launcher.makefile() as lines:
        launcher.sendall(json.dumps({"service": "app", "upstreams": {"up": f"127.0.0.1:{port}"}}).encode() + b"\n")
        return Endpoint.parse(json.loads(lines.readline())["up"]).port


def inject(relay, fault):
    return relay.start(parse_faults(f"app -> up, {fault}"))


def names(recording):
    return [f"{call.operation} #{call.number}" for call in Baseline([()]).identify(recording.calls)]


def results(recording):
    return [(call.result, call.status) for call in recording.calls]


@contextmanager
def connection(relay):
    """Yield the app's and the upstream's ends of a relayed connection."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = relayed(relay, listener.getsockname()[1])
        with socket.create_connection(("127.0.0.1", port), PATIENCE_S) as app, listener.accept()[0] as upstream:
            upstream.settimeout(PATIENCE_S)
            yield app, upstream


def receive(sock, count):
    data = b""
    while len(data) < count and (more := sock.recv(count - len(data))):
        data += more
    return data


def passes(source, destination, data):
    source.sendall(data)
    assert receive(destination, len(data)) == data


def is_reset(sock):
    with pytest.raises(ConnectionResetError):
        sock.recv(1)
    return True


# HTTP/1.1


@pytest.fixture
def web(relay):
    """A connection through the relay, and the bodies that the server has received."""
    bodies = []

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        wbufsize = -1

        def do_POST(self):
            bodies.append(self.rfile.read(int(self.headers["Content-Length"])))
            self.wfile.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n")

        def do_HEAD(self):
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n")

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        with closing(HTTPConnection("127.0.0.1", relayed(relay, server.server_port), timeout=PATIENCE_S)) as client:
            yield client, bodies
        server.shutdown()


@pytest.mark.parametrize(
    ("kind", "seen", "executed"), [("reset", 0, 1), ("error", 503, 1), ("error 429", 429, 1), ("lost reply", 0, 2)]
)
def test_http_faults_hit_one_call_of_a_connection(relay, web, kind, seen, executed):
    client, bodies = web
    recording = inject(relay, f"POST /orders/* #2: {kind}")
    body = b"x" * 200_000

    def status(method, path, body=None):
        try:
            client.request(method, path, body)
            with client.getresponse() as response:
                response.read()
                return response.status
        except ConnectionError:
            return 0

    assert [status("HEAD", "/"), status("POST", "/orders/7?a", body), status("POST", "/orders/8", body)] == [
        200,
        200,
        seen,
    ]
    assert bodies == [body] * executed
    assert names(recording) == ["HEAD / #1", "POST /orders/* #1", "POST /orders/* #2"]


@pytest.mark.parametrize(
    ("path", "name"),
    [
        ("/v1/users/42/oauth2?id=3", "/v1/users/*/oauth2"),
        ("/orders/0b9c7d1e-63a1-4c0f-9d1b-5f2a8e7c6b4d/feed", "/orders/*/feed"),
        ("/carts/cart-17/01HZX3K9QJ8M2N4P6R8T0V2W4Y", "/carts/*/*"),
        ("/a;\x1b#", "/a%3B%1B%23"),
    ],
)
def test_ids_in_paths_are_masked(path, name):
    assert operation_of(b"GET", path.encode()).name == f"GET {name}"


@pytest.mark.parametrize(
    ("rest", "error"),
    [
        (b"Content-Length: 12\r\n\r\none\ntwo\nsix\n", IncompleteRead),
        (b"Transfer-Encoding: chunked\r\n\r\nc\r\none\ntwo\nsix\n\r\n0\r\n\r\n", IncompleteRead),
        (b"\r\none\ntwo\nsix\n", ConnectionResetError),
    ],
)
def test_a_client_can_notice_a_cut_response(relay, rest, error):
    recording = inject(relay, "GET /: cut reply")
    with connection(relay) as (app, upstream), HTTPResponse(app) as response:
        passes(app, upstream, b"GET / HTTP/1.1\r\n\r\n")
        upstream.sendall(b"HTTP/1.1 200 OK\r\n" + rest)
        upstream.close()
        with pytest.raises(error):  # noqa: PT012
            response.begin()
            response.read()
    assert not recording.unreached


def test_a_cut_response_ends_after_a_line(relay):
    inject(relay, "GET /: cut reply")
    head = b"HTTP/1.1 200 OK\r\nContent-Length: 12\r\n\r\n"
    with connection(relay) as (app, upstream):
        passes(app, upstream, b"GET / HTTP/1.1\r\n\r\n")
        upstream.sendall(head + b"one\ntwo\nsix\n")
        assert receive(app, 1000) == head + b"one\n"


def test_a_response_without_a_body_does_not_count_as_cut(relay):
    recording = inject(relay, "GET /: cut reply")
    with connection(relay) as (app, upstream):
        passes(app, upstream, b"GET / HTTP/1.1\r\n\r\n")
        upstream.sendall(b"HTTP/1.1 204 No Content\r\n\r\n")
        assert is_reset(app)
    assert "no call got the fault app -> up, GET / #1: cut reply" in recording.problem()


def test_an_upstream_is_down_from_one_call_until_the_end_of_the_recording(relay, web):
    client, bodies = web

    def post(path):
        with closing(client), suppress(OSError):  # each request has a new connection
            client.request("POST", path, path)
            return client.getresponse().read()

    recording = inject(relay, "POST /b: down")
    assert [post("/a"), post("/b"), post("/a")] == [b"ok", None, None]
    relay.stop(recording)
    recording = relay.start(parse_faults("app -> up: down"))
    assert recording.unreached
    assert post("/c") is None
    assert not recording.unreached
    relay.stop(recording)
    assert post("/d") == b"ok"
    assert bodies == [b"/a", b"/d"]


@pytest.mark.parametrize(
    ("reply", "result"),
    [
        (b"HTTP/1.1 204 OK\r\n\r\n", ("204", Status.SUCCEEDED)),
        (b"HTTP/1.1 404 No\r\n\r\n", ("404", Status.REJECTED)),
        (b"HTTP/1.1 403 No\r\n\r\n", ("403", Status.FAILED)),
        (b"", ("no reply", Status.FAILED)),
    ],
)
def test_the_outcome_of_a_call_is_recorded(relay, reply, result):
    recording = relay.start(())
    with connection(relay) as (app, upstream):
        passes(app, upstream, b"GET / HTTP/1.1\r\n\r\n")
        upstream.sendall(reply)
        upstream.close()
        assert receive(app, 1000) == reply
    wait_until(lambda: results(recording) == [result], explain=lambda: results(recording))


def test_a_connection_that_fails_before_its_first_call_is_recorded(relay):
    recording = relay.start(())
    with connection(relay) as (app, upstream):
        passes(app, upstream, b"\0\0\0\x09\0\3\0\0\0")  # PostgreSQL's StartupMessage
        upstream.close()
        assert app.recv(1) == b""
    wait_until(lambda: results(recording) == [("no reply", Status.FAILED)])
    assert names(recording) == ["connect #1"]


def test_a_hang_lasts_until_the_run_ends(relay):
    recording = inject(relay, "GET /: hang")
    with connection(relay) as (app, upstream):
        app.sendall(b"GET / HTTP/1.1\r\n\r\n")
        wait_until(lambda: recording.calls)
        relay.stop(recording)
        assert is_reset(app)
        assert upstream.recv(1) == b""


def test_an_app_that_gives_up_on_a_hang_closes_the_upstream(relay):
    inject(relay, "GET /: hang")
    with connection(relay) as (app, upstream):
        app.sendall(b"GET / HTTP/1.1\r\n\r\n")
        app.close()
        assert upstream.recv(1) == b""


@pytest.mark.parametrize(
    ("request_bytes", "reply", "reason"),
    [
        (b"\x16\x03\x01\x00\x05\x01....", b"\x16\x03\x03", "turn TLS off"),
        (b"\0\0\0\x08\x04\xd2\x16\x2f", b"S", "sslmode=disable"),
        (b"GET / HTTP/1.1\r\nUpgrade: websocket\r\n\r\n", b"HTTP/1.1 101 OK\r\n\r\n\x81\x00", "upgrade"),
        (b"GET / HTTP/1.1\r\n\r\n", b"nonsense\r\n\r\n", "parsed"),
        (b"*2\r\n$9\r\nsubscribe\r\n$1\r\na\r\n", b"*0\r\n", "SUBSCRIBE"),
    ],
)
def test_what_it_cannot_follow_passes_unchanged(relay, request_bytes, reply, reason):
    with connection(relay) as (app, upstream):
        for _ in range(2):
            passes(app, upstream, request_bytes)
            passes(upstream, app, reply)
    assert reason in relay.opaque[Edge("app", "up")]


# Other protocols


def test_an_unknown_protocol_has_requests_and_replies(relay):
    recording = inject(relay, "incr #2: lost reply")
    with connection(relay) as (app, upstream):
        passes(upstream, app, b"hello\n")
        passes(app, upstream, b"incr a")
        passes(app, upstream, b" 1\n")
        passes(upstream, app, b"1\n")
        passes(app, upstream, b"incr a 1\n")
        upstream.sendall(b"2\n")
        assert is_reset(app)
    assert names(recording) == ["incr a #1", "incr a #2"]
    assert not recording.calls[0].is_understood


def packet(number, body):
    return len(body).to_bytes(3, "little") + bytes([number]) + body


MYSQL_OK = b"\0\0\0\2\0\0\0"


@contextmanager
def mysql_connection(relay, flags=b"\1\2\0\0"):
    with connection(relay) as (app, upstream):
        passes(upstream, app, packet(0, b"\x0a8.4.0\0"))
        passes(app, upstream, packet(1, flags + bytes(28) + b"shop\0\0"))
        passes(upstream, app, packet(2, MYSQL_OK))
        yield app, upstream


def test_compressed_mysql_gets_faults_but_is_not_understood(relay):
    recording = inject(relay, "request #3: reset")
    with mysql_connection(relay, flags=b"\x21\2\0\0") as (app, upstream):
        query = b"\x0d\0\0\0\0\0\0" + packet(0, b"\3SELECT 1")
        passes(app, upstream, query)
        passes(upstream, app, b"\x0b\0\0\1\0\0\0" + packet(1, MYSQL_OK))
        app.sendall(query)
        assert is_reset(app)
    assert not recording.calls[1].is_understood


def test_each_step_of_a_mysql_login_and_the_logout_are_numbered(relay):
    recording = relay.start(())
    with connection(relay) as (app, upstream):
        passes(upstream, app, packet(0, b"\x0a8.4.0\0"))
        passes(app, upstream, packet(1, b"\1\2\0\0" + bytes(28) + b"shop\0\0"))
        passes(upstream, app, packet(2, b"\xfemysql_native_password\0"))
        passes(app, upstream, packet(3, bytes(20)))
        passes(upstream, app, packet(4, MYSQL_OK))
        passes(app, upstream, packet(0, b"\1"))
    assert names(recording) == ["request #1", "request #2", "request #3"]
    assert results(recording) == [(result, Status.SUCCEEDED) for result in ("ok", "ok", "sent")]


def test_a_mysql_query_is_named_by_its_text(relay):
    recording = inject(relay, "request #2: reset")
    with mysql_connection(relay) as (app, _):
        app.sendall(packet(0, b"\3SELECT 7 FROM one"))
        assert is_reset(app)
    assert names(recording) == ["request #1", "SELECT ? FROM one #1"]


@pytest.mark.parametrize(
    ("reply", "result"),
    [
        ([MYSQL_OK], ("ok", Status.SUCCEEDED)),
        ([b"\xff\x7a\x04#42S02no such table"], ("error 1146", Status.FAILED)),
        ([b"\xff\x26\x04#23000duplicate"], ("error 1062", Status.REJECTED)),
        ([b"\1", b"\3def", b"\1a", b"\xff\x25\x05#70100interrupted"], ("error 1317", Status.FAILED)),
        ([b"\1", b"\3def", *[b"\1\xff"] * 253, b"\xfe\0\0\2\0"], ("ok", Status.SUCCEEDED)),
    ],
)
def test_the_errors_of_mysql_are_read(relay, reply, result):
    recording = relay.start(())
    with mysql_connection(relay) as (app, upstream):
        for _ in range(2):
            passes(app, upstream, packet(0, b"\3SELECT a FROM t"))
            passes(upstream, app, b"".join(packet(n % 256, body) for n, body in enumerate(reply, 1)))
    assert results(recording)[1:] == [result, result]


def test_a_prepared_statement_of_mysql_has_its_text_and_its_close_is_no_call(relay):
    recording = inject(relay, "COMMIT: lost reply")
    with mysql_connection(relay) as (app, upstream):
        passes(app, upstream, packet(0, b"\x16DELETE FROM t"))
        passes(upstream, app, packet(1, b"\0\7\0\0\0" + bytes(7)))
        passes(app, upstream, packet(0, b"\x17\7\0\0\0\0\1\0\0\0"))
        passes(upstream, app, packet(1, MYSQL_OK))
        passes(app, upstream, packet(0, b"\x19\7\0\0\0") + packet(0, b"\3COMMIT"))
        upstream.sendall(packet(1, MYSQL_OK))
        assert is_reset(app)
    assert names(recording)[1:] == ["PREPARE DELETE FROM t #1", "DELETE FROM t #1", "COMMIT #1"]


def command(*words):
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


def test_a_redis_error_keeps_its_place_in_a_pipeline(relay):
    recording = inject(relay, "INCR: error")
    before = command(b"HELLO", b"3") + command(b"get", b"a")
    with connection(relay) as (app, upstream):
        app.sendall(before + command(b"INCR", b"a") + command(b"PING"))
        assert receive(upstream, len(before)) == before
        passes(upstream, app, b"%1\r\n+a\r\n*2\r\n:1\r\n$-1\r\n" + b">1\r\n+push\r\n" + b"$3\r\na\r\n\r\n")
        assert app.recv(100).startswith(b"-LOADING")
        assert upstream.recv(100) == command(b"PING")
    assert names(recording) == ["GET a #1", "INCR a #1", "PING #1"]


def test_redis_gets_a_chosen_error_and_a_cut_list(relay):
    inject(relay, "SET a: error OOM; app -> up, LRANGE list:*: cut reply")
    with connection(relay) as (app, upstream):
        app.sendall(command(b"SET", b"a", b"1"))
        assert app.recv(100).startswith(b"-OOM ")
        passes(app, upstream, command(b"LRANGE", b"list:7", b"0", b"-1"))
        upstream.sendall(b"*3\r\n:1\r\n:2\r\n:3\r\n")
        assert receive(app, 100) == b"*3\r\n:1\r\n"


def test_a_redis_transaction_is_one_call(relay):
    recording = inject(relay, "EXEC: lost reply")
    with connection(relay) as (app, upstream):
        passes(app, upstream, command(b"MULTI") + command(b"INCR", b"a") + command(b"EXEC"))
        passes(upstream, app, b"+OK\r\n+QUEUED\r\n")
        upstream.sendall(b"*1\r\n:1\r\n")
        assert is_reset(app)
    assert names(recording) == ["EXEC INCR a #1"]


@pytest.mark.parametrize(("kind", "executed"), [("reset", 2), ("error", 2), ("lost reply", 3), ("hang", 2)])
def test_grpc_faults_hit_one_call_of_a_channel(relay, kind, executed):
    seen = []

    def put(request, context):
        seen.append(dict(context.invocation_metadata())["key"])
        return request

    handler = grpc.method_handlers_generic_handler("pkg.Db", {"Put": grpc.unary_unary_rpc_method_handler(put)})
    recording = inject(relay, f"pkg.Db/Put #2: {kind}")
    body = b"x" * 100_000
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads, [handler])
        port = relayed(relay, server.add_insecure_port("127.0.0.1:0"))
        server.start()
        with grpc.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)]) as channel:
            call = channel.unary_unary("/pkg.Db/Put")
            assert call(body, PATIENCE_S, [("key", "a")]) == body
            second = call.future(body, PATIENCE_S, [("key", "b")])
            if kind == "hang":
                wait_until(lambda: len(recording.calls) == 2)
                assert second.cancel()
            else:
                assert second.code() == grpc.StatusCode.UNAVAILABLE
            third = partial(call.future, body, PATIENCE_S, [("key", "b")], wait_for_ready=True)
            wait_until(lambda: not third().exception())  # gRPC may still use the dead connection
        server.stop(None).wait()
    assert seen == ["a", *["b"] * (executed - 1)]


def test_a_grpc_stream_is_cut_or_gets_a_chosen_status(relay, monkeypatch):
    monkeypatch.setattr(http2, "GRPC_READ_WAIT_S", 2)  # enough for a busy machine
    rows = grpc.unary_stream_rpc_method_handler(lambda request, context: iter([b"1", b"2", b"3"]))
    recording = inject(relay, "pkg.Db/List #2: error not_found; app -> up, pkg.Db/List #3: cut reply")
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads, [grpc.method_handlers_generic_handler("pkg.Db", {"List": rows})])
        port = relayed(relay, server.add_insecure_port("127.0.0.1:0"))
        server.start()
        with grpc.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)]) as channel:

            def read():
                stream = channel.unary_stream("/pkg.Db/List")(b"", PATIENCE_S)
                received = []
                with suppress(grpc.FutureTimeoutError):
                    stream.exception(timeout=0.05)  # an app that does not read at once
                with suppress(grpc.RpcError):
                    received.extend(stream)
                return received, stream.code().name

            assert read() == ([b"1", b"2", b"3"], "OK")
            assert read() == ([], "NOT_FOUND")
            assert read() == ([b"1"], "UNAVAILABLE")
        server.stop(None).wait()
    assert [call.result for call in recording.calls] == ["OK", "injected: error NOT_FOUND", "injected: cut reply"]


async def test_http2_is_detected_if_the_server_speaks_first():
    app, upstream = asyncio.StreamReader(), asyncio.StreamReader()
    upstream.feed_data(b"\0\0\0\4\0\0\0\0\0")  # SETTINGS
    asyncio.get_running_loop().call_later(0.05, app.feed_data, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
    assert await Connection((app, None), (upstream, None), None, None)._detect() is Http2


@pytest.mark.external
def test_postgres_faults(relay, tmp_path):
    psycopg = pytest.importorskip("psycopg")

    def is_ready():
        with suppress(psycopg.OperationalError), psycopg.connect(address) as db:
            return db.execute("CREATE TABLE orders (fault text)")

    with postgres_as(tmp_path) as port:
        address = f"host=127.0.0.1 user=app dbname=postgres port={relayed(relay, port)}"
        wait_until(is_ready)
        for fault in (
            f"{call}: {kind}" for call in ("INSERT #2", "COMMIT") for kind in ("reset", "error", "lost reply")
        ):
            recording = inject(relay, fault)
            with closing(psycopg.connect(address)) as db, pytest.raises(psycopg.OperationalError):  # noqa: PT012
                for _ in range(2):
                    db.execute("/* a */ insert INTO orders VALUES (%s)", [fault], prepare=True)
                db.commit()
            assert names(recording)[:3] == ["BEGIN #1", *(f"insert INTO orders VALUES ($1) #{n}" for n in (1, 2))]
            assert not recording.unreached
        with psycopg.connect(address) as db:
            assert db.execute("SELECT fault FROM orders").fetchall() == [("COMMIT: lost reply",)] * 2
        inject(relay, "COPY: lost reply")
        with closing(psycopg.connect(address, autocommit=True)) as db, pytest.raises(psycopg.OperationalError):
            with db.cursor().copy("COPY orders FROM STDIN") as copy:
                copy.write_row(["copied"])
        with psycopg.connect(address) as db:
            assert db.execute("SELECT count(*) FROM orders").fetchone() == (3,)
        for kind in ("cut reply", "lost reply"):
            recording = inject(relay, f"SELECT: {kind}")
            with closing(psycopg.connect(address)) as db, pytest.raises(psycopg.OperationalError), db.pipeline():  # noqa: PT012
                db.execute("INSERT INTO orders VALUES ('in a pipeline')")
                db.execute("SELECT * FROM orders").fetchall()  # with a Flush, and no Sync
                pytest.fail("the app has got the whole reply")
            assert not recording.unreached


@pytest.mark.external
def test_postgres_agrees_with_the_app_after_a_chosen_error(relay, tmp_path):
    psycopg = pytest.importorskip("psycopg")
    states = psycopg.pq.TransactionStatus

    def is_ready():
        with suppress(psycopg.OperationalError), psycopg.connect(address) as db:
            return db.execute("CREATE TABLE orders (id int)")

    with postgres_as(tmp_path) as port:
        address = f"host=127.0.0.1 user=app dbname=postgres port={relayed(relay, port)}"
        wait_until(is_ready)
        with closing(psycopg.connect(address, autocommit=True)) as db:
            for call, state in (("INSERT", states.INERROR), ("COMMIT", states.IDLE)):
                for prepare in (False, True):  # the simple and the extended protocol
                    recording = inject(relay, f"{call}: error 40001")
                    with pytest.raises(psycopg.errors.SerializationFailure):  # noqa: PT012
                        for sql in ("BEGIN", "INSERT INTO orders VALUES (1)", "COMMIT"):
                            db.execute(sql, prepare=prepare)
                    assert db.info.transaction_status == state
                    db.rollback()
                    assert db.execute("SELECT count(*) FROM orders").fetchone() == (0,)
                    assert results(recording)[-1] == ("ok", Status.SUCCEEDED)
            recording = inject(relay, "SELECT generate_series(?): cut reply")
            with pytest.raises(psycopg.errors.UndefinedTable):
                db.execute("SELECT * FROM missing")
            assert results(recording) == [("error 42P01", Status.FAILED)]
            rows = []
            with pytest.raises(psycopg.OperationalError):
                rows.extend(db.cursor().stream("SELECT generate_series(1, 4)"))
            assert rows == [(1,), (2,)]
