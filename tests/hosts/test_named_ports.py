"""Transparent apps reach named ports by name and by number, and real clustered software runs through the mesh."""

import json
import sys
from collections.abc import Callable, Iterator, Sequence

import pytest

from tests.hosts.cluster import LICTOR, wait_until
from tests.hosts.shells import ADDRESSES, DIRECT, RUN_COMMANDS, Calls, Shell, lictor, members, program
from tests.hosts.transparent.generated_mesh import APPS, Cluster
from tests.support.system.hosts import Network

HTTP, ADMIN, DB = 8080, 9090, 5432
FAILS: set[tuple[str, int] | None] = {None}


@pytest.fixture(scope="module")
def network() -> Iterator[Network]:
    with Network() as made:
        yield made


@pytest.fixture(scope="module")
def local(network: Network) -> Cluster:
    host = network.add("local")
    host.run("ip", "-batch", "-", input="".join(f"address add {item}/24 dev eth0\n" for item in ADDRESSES))
    return Cluster(host, host.address)


def start_api(cluster: Cluster, id: str) -> None:
    numbers = {"http": HTTP, "admin": ADMIN, "db": DB}
    ports = [{"Name": name, "Port": port, "Default": port == HTTP} for name, port in numbers.items()]
    ports[1]["VirtualPort"] = 443
    cluster.api("agent/service/register", {"Name": "api", "ID": id, "Ports": ports, "Tags": ["first"]})
    cluster.entry("service-defaults", "api", Ports=[{"Name": "http", "Protocol": "http"}], TransparentProxy=DIRECT)
    app = *APPS, "serve", id, *map(str, numbers.values())
    cluster.start(id, *LICTOR, "connect", "-service-id", id, "-transparent", "--", *app)


def test_a_transparent_app_selects_a_port_by_name_or_number(network: Network, local: Cluster) -> None:
    far = network.add("peer")
    peer = Cluster(far, far.address)
    start_api(local, "near")
    start_api(peer, "far")
    local.api("agent/service/register", {"Name": "single", "Port": 7000})
    local.start(
        "single", *LICTOR, "connect", "-service-id", "single", "-transparent", "--", *APPS, "serve", "one", "7000"
    )
    token = peer.api("peering/token", {"PeerName": "us"}, "POST")["PeeringToken"]
    local.api("peering/establish", {"PeerName": "eu", "PeeringToken": token}, "POST")
    peer.entry("exported-services", "default", Services=[{"Name": "api", "Consumers": [{"Peer": "us"}]}])
    peer.intention("api", True, Peer="us")
    for service in ("api", "single"):
        local.entry("service-intentions", service, Sources=[{"Name": "*", "Action": "allow"}])
    web = Shell(local, "web", *APPS, "call")

    single: Calls = {("single.service.consul", port): {("one", 7000)} for port in (7000, 7001, 80)}
    calls = dict(single)
    for id, service, virtual in (
        ("near", "service.consul", "virtual.consul"),
        ("far", "service.eu.peer.consul", "virtual.eu.consul"),
    ):
        for host in (f"api.{service}", f"api.{virtual}", f"first.api.{service}"):
            calls |= {(host, port): {(id, port)} for port in (HTTP, ADMIN, DB)}
            calls |= {(host, 80): {(id, HTTP)}, (host, 443): {(id, ADMIN)}, (host, 1234): FAILS}
        calls |= {(f"db.api.{virtual}", 80): {(id, DB)}, (f"http.api.{virtual}", DB): {(id, HTTP)}}
        calls[f"none.api.{virtual}", 80] = FAILS
    calls |= {("api.service.db.port.consul", port): {("near", DB)} for port in (0, 80)}  # 0 is an SRV lookup
    calls |= {(local.host.address, port): {("near", port)} for port in (HTTP, ADMIN, DB)}
    web.expect(calls)

    def findings() -> dict[str, str]:
        web.expect({("api.service.consul", 1234): FAILS})
        rows = local.api("mesh/status", method="GET")["Troubles"]
        return {f"{row['Code']} {row['Service']}": row["Text"] for row in rows}

    wait_until(lambda: {"port-undeclared api", "ports-merged single"} <= findings().keys())
    assert findings()["port-undeclared api"].endswith("does not declare: 1234")
    assert findings()["ports-merged single"].endswith("from web to all of these numbers: 7000, 7001")

    # Another program at an instance's address stays reachable. It is reported until it is registered.
    local.start("other", *APPS, "serve", "other", "7100")
    web.expect({(local.host.address, 7100): {("other", 7100)}})
    wait_until(
        lambda: f"web to {local.host.address}:7100 have no mTLS" in findings().get("port-outside-mesh api", "")
    )
    local.api("agent/service/register", {"Name": "other", "Port": 7100})
    wait_until(lambda: "port-outside-mesh api" not in findings())

    local.entry("service-intentions", "api", Sources=[{"Name": "web", "Action": "allow", "Ports": ["admin"]}])
    hosts = "api.service.consul", local.host.address
    web.expect({(host, n): {("near", n)} if n == ADMIN else FAILS for host in hosts for n in (HTTP, ADMIN, DB)})


@pytest.fixture(scope="module")
def client(local: Cluster) -> Callable[..., str]:
    """Run a program behind the sidecar of ``client``, and return its output."""
    shell = Shell(local, "client", sys.executable, "-c", RUN_COMMANDS)
    return lambda *command: str(shell.ask(command))


@pytest.mark.external
def test_etcd_survives_the_loss_of_its_leader(local: Cluster, client: Callable[..., str]) -> None:
    etcd, etcdctl = program("etcd"), program("etcdctl")
    initial = ",".join(f"m{number}=http://{address}:2380" for number, address in enumerate(ADDRESSES))

    def command(number: int, address: str) -> Sequence[str]:
        return (
            etcd, "--name", f"m{number}", "--initial-cluster", initial,
            "--listen-client-urls", "http://0.0.0.0:2379", "--advertise-client-urls", f"http://{address}:2379",
            "--listen-peer-urls", "http://0.0.0.0:2380", "--initial-advertise-peer-urls", f"http://{address}:2380",
        )  # fmt: skip

    def run(host: str, *arguments: str) -> str:
        return client(etcdctl, "--endpoints", f"{host}:2379", *arguments)

    with members(local, "etcd", "client=2379,peer=2380", command) as kill:
        wait_until(lambda: run("etcd.service.consul", "put", "key", "first") == "OK\n")
        wait_until(lambda: all(run(address, "get", "key") == "key\nfirst\n" for address in ADDRESSES))
        leaders: list[int] = []
        while not leaders:
            leaders = [n for n, address in enumerate(ADDRESSES) if ", true, " in run(address, "endpoint", "status")]
        kill(leaders[0])
        wait_until(lambda: run("etcd.service.consul", "put", "key", "second") == "OK\n")
        others = [address for number, address in enumerate(ADDRESSES) if number != leaders[0]]
        wait_until(lambda: all(run(address, "get", "key") == "key\nsecond\n" for address in others))


@pytest.mark.external
def test_redis_cluster_survives_the_loss_of_a_member(local: Cluster, client: Callable[..., str]) -> None:
    server, cli = program("redis-server"), program("redis-cli")

    def command(_: int, address: str) -> Sequence[str]:
        return (
            server, "--cluster-enabled", "yes", "--cluster-announce-ip", address, "--cluster-node-timeout", "3000",
            "--cluster-require-full-coverage", "no", "--save", "", "--replica-announce-ip", address,
            "--protected-mode", "no",
        )  # fmt: skip

    def run(host: str, *arguments: str) -> str:
        return client(cli, "-c", "-h", host, *arguments).strip()

    with members(local, "redis", "client=6379,bus=16379", command) as kill:
        wait_until(lambda: all(run(address, "ping") == "PONG" for address in ADDRESSES))
        created = client(cli, "--cluster", "create", *(f"{item}:6379" for item in ADDRESSES), "--cluster-yes")
        assert "All 16384 slots covered" in created
        wait_until(lambda: all("cluster_state:ok" in run(address, "cluster", "info") for address in ADDRESSES))
        keys = "b", "c", "a"  # in the slots of the first, second and third member
        wait_until(lambda: all(run("redis.service.consul", "set", key, key) == "OK" for key in keys))
        assert [run(address, "keys", "*") for address in ADDRESSES] == list(keys)
        kill(2)
        # A member is marked as failed only once a majority agrees over the cluster bus.
        wait_until(lambda: "master,fail " in run(ADDRESSES[0], "cluster", "nodes"))
        wait_until(lambda: (run(ADDRESSES[0], "get", "c"), run(ADDRESSES[1], "get", "b")) == ("c", "b"))


INFO = "import socket, sys; print(socket.create_connection((sys.argv[1], 4222)).makefile().readline()[5:])"
PUBLISH = """
import socket, sys
subscriber, publisher = (socket.create_connection((host, 4222), timeout=2) for host in sys.argv[1:])
subscriber.sendall(b'CONNECT {"verbose":false}\\r\\nSUB news 1\\r\\nPING\\r\\n')
lines = subscriber.makefile("rb")
next(line for line in lines if line.startswith(b"PONG"))
publisher.sendall(b'CONNECT {"verbose":false}\\r\\n')
for attempt in range(200):  # the subscription has yet to reach the publisher's server
    publisher.sendall(b"PUB news 5\\r\\nhello\\r\\n")
    subscriber.sendall(b"PING\\r\\n")
    if next(line for line in lines if line.startswith((b"PONG", b"hello"))).startswith(b"hello"):
        sys.exit(print("delivered"))
"""


@pytest.mark.external
def test_nats_survives_the_loss_of_its_seed(local: Cluster, client: Callable[..., str]) -> None:
    server = program("nats-server")

    def command(_: int, address: str) -> Sequence[str]:
        """The second and the third member learn of each other only from the first."""
        return (
            server, "--cluster_name", "mesh", "--cluster", "nats://0.0.0.0:6222",
            "--client_advertise", f"{address}:4222", "--cluster_advertise", f"{address}:6222", "--routes", f"nats://{ADDRESSES[0]}:6222",
        )  # fmt: skip

    def delivers(subscriber: int, publisher: int) -> bool:
        return client(sys.executable, "-c", PUBLISH, ADDRESSES[subscriber], ADDRESSES[publisher]) == "delivered\n"

    def findings() -> dict[str, str]:
        rows = local.api("mesh/status", method="GET")["Troubles"]
        return {row["Code"]: row["Text"] for row in rows if "6222" in row["Text"]}

    with members(local, "nats", "client=4222", command) as kill:
        wait_until(lambda: findings().keys() == {"port-undeclared"})
        assert "from nats to nats are refused" in findings()["port-undeclared"]
        for number in (2, 1, 0):  # the seed comes last, because NATS dials a route that it has learned only once
            flags = "-id", f"nats-{number}", "-address", ADDRESSES[number], "-ports", "client=4222,routes=6222"
            lictor(local, "services", "register", "-name", "nats", *flags)
        wait_until(lambda: delivers(0, 1) and delivers(1, 2) and delivers(2, 0))
        advertised = json.loads(client(sys.executable, "-c", INFO, ADDRESSES[0]))["connect_urls"]
        assert set(advertised) == {f"{address}:4222" for address in ADDRESSES}
        kill(0)
        wait_until(lambda: delivers(1, 2) and delivers(2, 1))
