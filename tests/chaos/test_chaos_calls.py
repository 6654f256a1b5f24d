"""Faults between services, through the pytest plugin. No test waits for a fault to begin or end."""

import os
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from pytest_lictor import MeshError
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow

CONFIG = f"""
[cluster]
acl_enabled = true
acl_token_file = "root.token"
[services.api]
command = "python api.py"
directory = "{Path(__file__).parents[2] / "examples/checkout"}"
port = 8080
protocol = "http"
[services.db]
command = "python echo.py"
port = 5432
stop_signal = "SIGINT"
[services.web]
upstreams = ["api", "store=db"]
[services.other]
upstreams = ["store=db"]
shared_proxy = true
"""
ECHO = """
import os, signal, socketserver
signal.signal(signal.SIGINT, signal.default_int_handler)
class Echo(socketserver.BaseRequestHandler):
    def handle(self):
        while data := self.request.recv(65536):
            self.request.sendall(data)
socketserver.ThreadingTCPServer.allow_reuse_address = True
socketserver.ThreadingTCPServer(("127.0.0.1", int(os.environ["PORT"])), Echo).serve_forever()
"""


@pytest.fixture(scope="module")
def mesh(start_mesh, tmp_path_factory):
    project = tmp_path_factory.mktemp("project")
    (project / "cluster.toml").write_text(CONFIG)
    (project / "echo.py").write_text(ECHO)
    with start_mesh(project / "cluster.toml", servers=1) as mesh:
        mesh.allow("*", "api", "db")
        yield mesh
    assert {path.name for path in project.iterdir()} == {"cluster.toml", "echo.py"}


def connect(mesh, caller="web"):
    store = mesh.services[caller].upstream("store")
    return socket.create_connection((store.host, store.port), timeout=30)


def round_trip_s(connection):
    started = time.monotonic()
    connection.sendall(b"x")
    if connection.recv(1) != b"x":
        raise ConnectionError("closed")
    return time.monotonic() - started


def assert_hangs(connection):
    connection.settimeout(0.3)
    with pytest.raises(TimeoutError):
        round_trip_s(connection)
    connection.settimeout(30)


def test_faults_of_open_and_new_connections_nest(mesh):
    with connect(mesh) as old, connect(mesh, "other") as unaffected:
        round_trip_s(old)
        with mesh.delay("web", "db", 0.2), connect(mesh) as new:
            assert min(map(round_trip_s, (old, new, new))) > 0.19
            with mesh.blackhole("web", "db"):
                assert_hangs(old)
                round_trip_s(unaffected)
            assert old.recv(1) == b"x", "a black hole loses nothing"
            assert round_trip_s(old) > 0.19
        with mesh.reset("web", "db"):
            with pytest.raises(ConnectionError):
                round_trip_s(old)
            with pytest.raises(ConnectionError), connect(mesh) as new:
                round_trip_s(new)
            round_trip_s(unaffected)
    with connect(mesh) as new:
        round_trip_s(new)


def test_a_delayed_stream_arrives_whole(mesh):
    data = os.urandom(4 << 20)
    mesh.delay("web", "db", 0.01)
    with connect(mesh) as connection, connection.makefile("rb") as reader, ThreadPoolExecutor() as pool:
        received = pool.submit(reader.read)
        connection.sendall(data)
        connection.shutdown(socket.SHUT_WR)
        assert received.result() == data


def test_faults_of_requests(mesh):
    api = mesh.services["web"].upstream("api")
    with mesh.fail("web", "api", 418, path="/tea"):
        assert (api.get("/tea").status, api.get("/").status) == (418, 200)
    with mesh.blackhole("web-1", "api-1"), pytest.raises(TimeoutError):
        api.get(timeout=0.3)
    assert api.get("/tea").text == "paid"


def test_a_fault_that_meets_no_call_fails_the_test(mesh):
    api = mesh.services["web"].upstream("api")
    with mesh.fail("web", "api", path="/old"):
        assert api.get("/new").status == 200
    with mesh.fail("web", "api", percent=0.001), mesh.delay("web", "api", 0.01, path="/old"):
        assert api.get("/new").status == 200
    with mesh.delay("web", "api", 0.01, path="/new"):
        assert api.get("/new").status == 200
    with mesh.fail("web", "api", path="/new"):
        assert api.get("/new").status == 503
    with mesh.reset("web", "db"), pytest.raises(ConnectionError), connect(mesh) as connection:
        round_trip_s(connection)
    mesh.delay("web", "db", 0.1, required=False).undo()
    mesh.blackhole("web", "db")
    assert [str(problem).partition(". ")[0] for problem in mesh.checks.run()] == [
        "no call got the fault web -> api: fail /old with 503",
        "no call got the fault web -> api: fail with 503",
        "no call got the fault web -> api: delay /old by 0.01 s",
        "no call got the fault web -> db: black-hole",
    ]


def test_a_connection_fault_expires(mesh):
    entry = {"Kind": "request-tests", "Name": "db", "Until": "1h", "Connections": [{"Action": "blackhole"}]}
    api = mesh.clients[0].api
    api.request("PUT", "/v1/config", json=entry)
    mesh.run("cluster wait")
    with connect(mesh) as connection:
        assert_hangs(connection)
        api.request("PUT", "/v1/config", json=entry | {"Until": "2s"})
        assert connection.recv(1) == b"x"
    with pytest.raises(MeshError, match="db has its own request-tests entry"):
        mesh.reset("web", "db")
    api.request("DELETE", "/v1/config/request-tests/db")


def test_a_restarted_service_gets_calls_at_once(mesh):
    db = mesh.services["db"]
    starts = db.logs().count("is ready")
    db.restart()
    assert "KeyboardInterrupt" in db.logs(), "it got its stop_signal"
    assert db.logs().count("is ready") == starts + 1
    with connect(mesh) as connection:
        round_trip_s(connection)


def test_why_names_an_injected_reset(mesh):
    def call():
        with connect(mesh) as connection:
            round_trip_s(connection)

    with mesh.reset("web", "db"), mesh.traffic(call, rate=10):
        wait_until(
            lambda: "to stop the test early" in mesh.run("why web db", check=False).stdout, what="why names the fault"
        )


def test_the_applied_configuration_hides_unreadable_upstreams(mesh):
    api = mesh.clients[0].api
    rules = 'service "web" { policy = "write" } service "db" { policy = "read" } node_prefix "" { policy = "read" }'
    api.request("PUT", "/v1/acl/policy", json={"Name": "web", "Rules": rules})
    token = api.request("PUT", "/v1/acl/token", json={"Policies": [{"Name": "web"}]}).json()["SecretID"]
    applied = api.get("/v1/agent/connect/applied/web-1", headers={"X-Consul-Token": token}).json()
    assert applied["Upstreams"] == [{"Service": "db", "Healthy": ["db-1"]}]


def test_mistakes_are_explained(mesh):
    with pytest.raises(MeshError, match="which has api, db"):
        mesh.reset("web", "dbb")
    with pytest.raises(MeshError, match="only to HTTP"):
        mesh.fail("web", "db")
    with pytest.raises(MeshError, match="Name the caller first"):
        mesh.reset("db", "web")
    with pytest.raises(MeshError, match="bad-1 exited during startup"):
        mesh.service("bad", "false")
    assert "bad" not in mesh.run("cluster status").stdout


def test_a_service_is_ready_once_its_ready_command_succeeds(mesh, tmp_path):
    third_try = ["sh", "-c", "echo >> tries; test $(wc -l < tries) = 3"]
    mesh.service("worker", "sleep 600", port=0, ready=third_try, cwd=tmp_path)
    assert (tmp_path / "tries").read_text() == "\n" * 3


@pytest.mark.parametrize("round", ["first", "second"])
def test_each_test_of_a_shared_mesh_starts_without_faults(mesh, round):
    assert mesh.services["web"].upstream("api").get().status == 200
    assert mesh.clients[0].api.request("PUT", "/v1/kv/round", round).json() is True
    assert mesh.leader.run("kv get round").stdout.strip() == round
    with connect(mesh) as connection:
        round_trip_s(connection)
        if round == "first":
            mesh.services["db"].instances[0].partition()
            assert_hangs(connection)
            mesh.services["api"].kill()
            mesh.clients[0].partition()
            mesh.leader.pause()
