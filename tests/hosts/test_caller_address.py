"""A remote caller does not look local to an app, and a wrapped app finds its advertised address among its own."""

import os
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.hosts.cluster import LICTOR, wait_until
from tests.hosts.shells import ADDRESSES, RUN_COMMANDS, Shell, lictor, members, program
from tests.hosts.transparent.generated_mesh import Cluster
from tests.support.envoy.sidecars import need_envoy
from tests.support.promises import PATIENCE_S
from tests.support.system.hosts import Network

Client = Callable[..., str]
MINIO = os.environ.get("MINIO_PROGRAM", "")
SERVER = """
import select, socket, sys
pairs = (item.rpartition(":") for item in sys.argv[1:])
servers = [socket.create_server((host, int(port)), family=10 if ":" in host else 2) for host, _, port in pairs]
while True:
    client, address = select.select(servers, [], [])[0][0].accept()
    with client:
        try:
            client.sendall(address[0].encode())
        except OSError:
            pass
"""


@pytest.fixture(scope="module")
def local() -> Iterator[Cluster]:
    with Network() as network:
        host = network.add("local")
        host.run("ip", "-batch", "-", input="".join(f"address add {item}/24 dev eth0\n" for item in ADDRESSES))
        cluster = Cluster(host, host.address)
        cluster.entry("service-intentions", "*", Sources=[{"Name": "client", "Action": "allow"}])
        yield cluster


@pytest.fixture(scope="module")
def client(local: Cluster) -> Client:
    shell = Shell(local, "client", sys.executable, "-c", RUN_COMMANDS)
    return lambda *command: str(shell.ask(command))


def register(local: Cluster, name: str, *numbers: int, **fields: object) -> None:
    ports = [{"Name": f"p{number}", "Port": number, "Default": number == numbers[0]} for number in numbers]
    local.api("agent/service/register", {"Name": name, "Ports": ports, **fields})


def expect(client: Client, service: str, port: int, source: str) -> None:
    wait_until(lambda: client("bash", "-c", f"cat </dev/tcp/{service}.virtual.consul/{port}") == source)


def test_a_wrapped_app_sees_loopback_only_if_it_listens_nowhere_else(local: Cluster, client: Client) -> None:
    sources = {
        "0.0.0.0:1": "192.0.0.8",
        "127.0.0.1:2": "127.0.0.1",
        f"{local.host.address}:3": "192.0.0.8",
        ":::4": "fd6c:6963:746e::1",
        "::1:5": "::1",
        "127.0.0.1:6": "192.0.0.8",
        f"{local.host.address}:6": "192.0.0.8",
    }
    register(local, "app", *range(1, 7))
    connect = *LICTOR, "connect", "-service-id", "app", "-transparent", "--"
    local.start("app", *connect, sys.executable, "-c", SERVER, *sources)
    for listener, source in sources.items():
        expect(client, "app", int(listener[-1]), source)

    local.entry("service-defaults", "app", CallerAddress="loopback")
    expect(client, "app", 1, "127.0.0.1")


def test_an_app_in_another_namespace_sees_a_remote_source(local: Cluster, client: Client) -> None:
    register(local, "boxed", 1)
    pid_file = local.host.directory / "boxed.pid"
    wrapper = "unshare", "-n", "sh", "-c", 'echo $$ > "$0" && exec "$@"', str(pid_file)
    app = local.start("boxed-app", *wrapper, sys.executable, "-c", SERVER, "0.0.0.0:1")
    try:
        wait_until(pid_file.exists)
        local.start("boxed", *LICTOR, "connect", "-service-id", "boxed", "-netns", f"/proc/{app.pid}/ns/net")
        expect(client, "boxed", 1, "192.0.0.8")
    finally:
        app.kill()  # it has left the host's namespace


def test_an_explicit_sidecar_opts_in(local: Cluster, client: Client) -> None:
    register(local, "plain", 7001, 7002)
    local.start("plain-app", sys.executable, "-c", SERVER, "0.0.0.0:7001", "127.0.0.1:7002")
    local.start("plain", *LICTOR, "connect", "-service-id", "plain")
    expect(client, "plain", 7001, "127.0.0.1")
    local.entry("service-defaults", "plain", CallerAddress="remote")
    expect(client, "plain", 7001, local.host.address)
    expect(client, "plain", 7002, "127.0.0.1")


@pytest.mark.external
def test_envoy_opts_in(local: Cluster, client: Client) -> None:
    need_envoy()
    register(local, "envoy", 7003, Connect={"SidecarService": {}})
    local.start("envoy-app", sys.executable, "-c", SERVER, "0.0.0.0:7003")
    local.start("envoy", *LICTOR, "connect", "envoy", "-sidecar-for", "envoy", "--", "--concurrency", "1")
    expect(client, "envoy", 7003, "127.0.0.1")
    local.entry("service-defaults", "envoy", CallerAddress="remote")
    expect(client, "envoy", 7003, local.host.address)


@pytest.mark.external
def test_postgresql_asks_a_mesh_caller_for_its_password(local: Cluster, client: Client) -> None:
    psql = program("psql")
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"))
    start = f"""
        echo secret > password && {programs}/initdb -D data -U app -A trust --pwfile password -N &&
        echo 'host all all all scram-sha-256' >> data/pg_hba.conf &&
        exec {programs}/postgres -D data -k '' -h '*'
    """
    register(local, "db", 5432)
    as_nobody = program("setpriv"), "--reuid", "65534", "--regid", "65534", "--clear-groups"
    with tempfile.TemporaryDirectory(dir="/var/tmp") as home:  # unlike pytest's, other users can enter it
        os.chown(home, 65534, 65534)
        connect = *LICTOR, "connect", "-service-id", "db", "-transparent", "-drain", "0s", "--"
        sidecar = local.start("db", *connect, *as_nobody, "sh", "-c", f"cd {home} && {start}")
        query = psql, "-wAtc", "select 6 * 7"
        try:
            wait_until(lambda: client(*query, "postgres://app:secret@db.service.consul/postgres") == "42\n")
            assert "no password supplied" in client(*query, "postgres://app@db.service.consul/postgres")
            assert (
                lictor(
                    local, "exec", "-pid", str(sidecar.pid), "db", "--", *query, "postgres://app@127.0.0.1/postgres"
                )
                == "42\n"
            )
        finally:
            sidecar.terminate()
            sidecar.wait(PATIENCE_S)


@pytest.mark.external
@pytest.mark.skipif(not MINIO, reason="MINIO_PROGRAM names no program")
def test_distributed_minio_forms_a_cluster(local: Cluster, client: Client) -> None:
    directory = local.host.directory
    drives = [
        f"http://{address}:9000{directory}/minio-{number}/{drive}"
        for number, address in enumerate(ADDRESSES)
        for drive in "ab"
    ]
    settings = "MINIO_CI_CD=1", "MINIO_UPDATE=off", "MINIO_BROWSER=off"
    account = "MINIO_ROOT_USER=tester", "MINIO_ROOT_PASSWORD=not-a-secret"

    def s3(member: int, path: str, *options: str) -> str:
        signed = "--aws-sigv4", "aws:amz:us-east-1:s3", "-u", "tester:not-a-secret"
        payload = "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"
        return client("curl", "-sS", *signed, *payload, *options, f"http://{ADDRESSES[member]}:9000/{path}")

    def store() -> bool:
        s3(0, "bucket", "-X", "PUT")
        return s3(0, "bucket/key", "-X", "PUT", "-d", "hello", "-w", "%{http_code}") == "200"

    command = "env", *settings, *account, MINIO, "server", "--certs-dir", "certs", *drives
    with members(local, "minio", "client=9000", lambda *_: command):
        wait_until(store)
        wait_until(lambda: s3(1, "bucket/key") == s3(2, "bucket/key") == "hello")
