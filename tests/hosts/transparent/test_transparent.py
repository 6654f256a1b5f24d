"""``lictor connect -transparent``, run by unprivileged users with unmodified programs."""

import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path

import psutil
import pytest

from proxy.redirect import nft
from proxy.transparent.private import KILL_TIMEOUT_S
from raftstate.model.proxy.transparent import VIRTUAL_V4, VIRTUAL_V6
from tests.hosts.cluster import LICTOR, ROOT, host_cluster, wait_until
from tests.hosts.users import NOBODY, SHELL, Sidecar, User
from tests.support.nodes.processes import need

GRPC_SERVER = """
import concurrent.futures, grpc
methods = {"Echo": grpc.unary_unary_rpc_method_handler(lambda request, context: request)}
health = {"Check": grpc.unary_unary_rpc_method_handler(lambda request, context: b"\\x08\\x01")}
server = grpc.server(concurrent.futures.ThreadPoolExecutor(2), [
    grpc.method_handlers_generic_handler("test", methods),
    grpc.method_handlers_generic_handler("grpc.health.v1.Health", health),
])
server.add_insecure_port("127.0.0.1:9090")
server.start()
server.wait_for_termination()
"""
GRPC_CLIENT = (
    "import grpc; "
    'print(grpc.insecure_channel("rpc.service.consul:9090").unary_unary("/test/Echo")(b"hello", timeout=20).decode())'
)
INTERCEPTION = """
import pathlib, socket, sys, dnslib
from raftstate.model.proxy.transparent import ipv6_of
host, virtual_v6 = sys.argv[1:]
socket.setdefaulttimeout(20)
query = dnslib.DNSRecord.question("cache.service.consul").pack()
for server in ("127.0.0.1", "127.0.0.53", "::1", host, virtual_v6):
    with socket.socket(socket.AF_INET6 if ":" in server else socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.connect((server, 53))  # so that it accepts a response only from there
        udp.send(query)
        cache = str(dnslib.DNSRecord.parse(udp.recv(512)).a.rdata)
    with socket.create_connection((server, 53)) as tcp:
        tcp.send(len(query).to_bytes(2) + query)
        assert str(dnslib.DNSRecord.parse(tcp.recv(512)[2:]).a.rdata) == cache

own = socket.create_server(("::", 6379), family=socket.AF_INET6, dualstack_ipv6=True)
for address, source in ((cache, ""), ("::ffff:" + cache, ""), (ipv6_of(cache), ""), (cache, "192.0.0.8")):
    with socket.create_connection((address, 6379), source_address=(source, 0)) as tcp:
        tcp.send(b"ping\\r\\n")
        assert tcp.recv(9) == b"+PONG\\r\\n"
socket.create_connection(("127.0.0.2", 6379)), own.accept()
assert socket.create_connection((host, 7002)).recv(9) == b"host"

own = socket.socket(type=socket.SOCK_DGRAM)
own.bind(("", 7003))
for target in ((cache, 7003), (host, 7002)):
    try:
        udp = socket.socket(type=socket.SOCK_DGRAM)
        udp.connect(target), udp.send(b"x"), udp.recv(1)
    except (ConnectionRefusedError, PermissionError):
        print("refused")
count = pathlib.Path("/proc/sys/net/netfilter/nf_conntrack_count")
print("tracked" if count.exists() and int(count.read_text()) else "untracked")
"""
HOST_SERVER = """
import socket, sys
udp = socket.socket(type=socket.SOCK_DGRAM)
udp.bind((sys.argv[1], 7002))
tcp = socket.create_server((sys.argv[1], 7002))
print(flush=True)
tcp.accept()[0].sendall(b"host")
sys.stdin.read()
"""
HELLO = "Hello from echo-server on port 8080!"
CURL = "curl -sS -m 20 http://echo-server.service.consul/"


@dataclass
class UsersHost:
    """Alice's app is ``web`` and Bob's is ``batch``. Only ``web`` may call the servers, which a third user runs."""

    alice: User
    bob: User
    web: Sidecar
    batch: Sidecar
    servers: dict[str, Sidecar]
    programs: Path


@pytest.fixture(scope="module")
def mesh() -> Iterator[UsersHost]:
    need("curl", "go", "psql", "redis-cli", "redis-server", "setpriv")
    postgres = max(Path("/usr/lib/postgresql").glob("*/bin"))
    with host_cluster(servers=1, clients=0) as cluster:
        cluster.start()
        alice, bob, operator = (User(cluster, "server-1", uid) for uid in (61001, 61002, NOBODY))
        programs = cluster.network.directory
        for name in ("echo-server", "echo-client"):
            subprocess.run(["go", "build", "-o", programs / name, ROOT / "examples" / name / "main.go"], check=True)
        cluster.wait_ready()
        url = f"http://{operator.host.address}:8080/"
        commands = {
            "echo-server": (8080, {"HTTP": url}, ("-workers", "2", "--", f"{programs}/echo-server")),
            "cache": (6379, {"TCP": "localhost:6379"}, ("--", "redis-server", "--bind", "127.0.0.1", "--save", "")),
            "rpc": (9090, {"GRPC": "127.0.0.1:9090"}, ("--", sys.executable, "-c", GRPC_SERVER)),
            "db": (5432, {"TCP": "127.0.0.1:5432"}, ("--", "sh", "-c", (
                f"{postgres}/initdb -D data -U app -A trust -N && exec {postgres}/postgres -D data -k ''"
            ))),
        }  # fmt: skip
        servers = {}
        for name, (port, check, arguments) in commands.items():
            operator.register(name, port, Check={**check, "Interval": "1s"})
            operator.allow("web", name)
            servers[name] = Sidecar(operator, name, "-transparent", *arguments)
        alice.register("web")
        bob.register("batch")
        web = Sidecar(alice, "web", "-transparent", "-upstreams", "cache", "-pass", "7000,7001/udp", "--", *SHELL)
        batch = Sidecar(bob, "batch", "-transparent", "--", *SHELL)
        for sidecar in (web, batch, *servers.values()):
            sidecar.wait_for()
        operator.wait_healthy(*servers)  # the HTTP, TCP and gRPC checks reach the apps
        yield UsersHost(alice, bob, web, batch, servers, programs)


@pytest.mark.smoke
def test_unconfigured_programs_call_under_their_users_identities(mesh: UsersHost) -> None:
    calls = {
        "curl -fsS http://echo-server.virtual.consul:1234/": HELLO,
        f"BACKEND_ADDR=echo-server.service.consul {mesh.programs}/echo-client": f"Client received: {HELLO}",
        "redis-cli -h cache.service.consul ping": "PONG",
        "psql -h db.service.consul -U app -Atc 'select 6 * 7' postgres": "42",
        f"{sys.executable} -c {shlex.quote(GRPC_CLIENT)}": "hello",
    }
    for command, expected in calls.items():
        mesh.batch.begin(command)
        assert mesh.web.run(command) == (0, expected)
        code, output = mesh.batch.result()
        assert code != 0, output
    mesh.bob.allow("batch", "cache")
    wait_until(lambda: mesh.batch.run("redis-cli -h cache.service.consul ping") == (0, "PONG"))
    mesh.bob.revoke("batch", "cache")


def test_a_deleted_intention_cuts_a_live_call(mesh: UsersHost) -> None:
    mesh.bob.allow("batch", "cache")
    wait_until(lambda: mesh.batch.run("redis-cli -h cache.service.consul ping") == (0, "PONG"))
    mesh.batch.begin("redis-cli -h cache.service.consul subscribe news")
    wait_until(lambda: "news" in mesh.batch.output())
    mesh.bob.revoke("batch", "cache")
    deleted_at = time.monotonic()
    assert mesh.batch.result()[0] != 0
    assert time.monotonic() - deleted_at < 3, "the promise is one second; the rest is for a busy machine"


def test_the_app_and_the_host_are_separated(mesh: UsersHost) -> None:
    host, web = mesh.alice.host, mesh.web
    assert web.run("redis-cli -p $CACHE_PORT ping") == (0, "PONG"), "a declared upstream works too"
    upstream_port = web.run("echo $CACHE_PORT")[1]
    for address in (f"{host.address}:8080", "127.0.0.1:8080", f"127.0.0.1:{upstream_port}", "127.0.0.1:15001"):
        assert mesh.bob.run("curl", "-s", address, check=False).returncode == 7, f"{address} is open on the host"
    assert web.run("curl -s http://127.0.0.1:8500/v1/status/leader")[0] == 7, "the agent is out of reach"
    assert web.run("grep CapEff /proc/self/status; id -u")[1].split() == ["CapEff:", "0" * 16, "61001"]
    assert "Operation not permitted" in web.run("/usr/sbin/nft list ruleset")[1]
    assert host.run("nft", "list", "ruleset").stdout == ""


@pytest.mark.parametrize("has_tproxy", [True, False])
def test_what_is_intercepted(mesh: UsersHost, has_tproxy: bool) -> None:
    alice, address = mesh.alice, mesh.alice.host.address
    (alice.home / "interception.py").write_text(INTERCEPTION)
    app = (sys.executable, "interception.py", address, str(VIRTUAL_V6[1]))
    server = alice.start(sys.executable, "-c", HOST_SERVER, address, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert server.stdout is not None
    server.stdout.readline()
    if has_tproxy:
        assert mesh.web.run(shlex.join(app)) == (0, "refused\nrefused\nuntracked")
    else:
        wrapper = alice.home / "nft"
        wrapper.write_text(f'#!/bin/sh\ncase "$1" in *tproxy*) exit 1;; esac\nexec {nft.find()} "$@"\n')
        wrapper.chmod(0o755)
        alice.register("web", ID="web-2")
        path = f"PATH={alice.home}:{alice.environment['PATH']}"
        done = alice.run("env", path, *LICTOR, "connect", "-service-id", "web-2", "-transparent", "--", *app)
        assert done.stdout == "refused\nrefused\ntracked\n"
    server.communicate()


def test_passed_ports_reach_the_hosts_loopback(mesh: UsersHost) -> None:
    server = (
        "import socket; u = socket.socket(type=socket.SOCK_DGRAM); u.bind(('127.0.0.1', 7001)); "
        "t = socket.create_server(('127.0.0.1', 7000)); print(flush=True); t.accept()[0].sendall(b'tcp'); "
        "data, peer = u.recvfrom(9); u.sendto(data.upper(), peer)"
    )
    client = (
        "import socket; socket.setdefaulttimeout(20); print(socket.create_connection(('localhost', 7000)).recv(9)); "
        "u = socket.socket(type=socket.SOCK_DGRAM); u.sendto(b'udp', ('127.0.0.1', 7001)); print(u.recv(9))"
    )
    process = mesh.alice.start(sys.executable, "-c", server, stdout=subprocess.PIPE)
    assert process.stdout is not None
    process.stdout.readline()
    command = f"{sys.executable} -c {shlex.quote(client)}"
    assert "ConnectionRefusedError" in mesh.batch.run(command)[1]
    assert mesh.web.run(command) == (0, "b'tcp'\nb'UDP'")


def test_a_reload_loses_no_call(mesh: UsersHost) -> None:
    web, server = mesh.web, mesh.servers["echo-server"]
    web.begin(f"until [ -e stop ]; do {CURL} && redis-cli -p $CACHE_PORT ping || echo lost; done")
    wait_until(lambda: "PONG" in web.output())
    for sidecar in (web, server):
        sidecar.process.send_signal(signal.SIGUSR2)
    for sidecar in (web, server):
        sidecar.wait_for("is the sidecar now")
    calls = web.output().count("PONG")
    wait_until(lambda: web.output().count("PONG") > calls + 10)
    (mesh.alice.home / "stop").touch()
    assert set(web.result()[1].splitlines()) == {HELLO, "PONG"}
    assert {check["Status"] for check in mesh.alice.checks("echo-server")} == {"passing"}


def test_checks_report_the_app_and_survive_a_new_registration(mesh: UsersHost) -> None:
    bob, batch = mesh.bob, mesh.batch
    sidecar_port = bob.api("GET", "agent/service/batch-1-sidecar-proxy")["Port"]
    check = {"TCP": f"{bob.host.address}:8500", "Interval": "1s", "Status": "passing"}
    bob.register("batch", Check=check, Connect={"SidecarService": {"Port": sidecar_port}})

    def output() -> str:
        return next(check["Output"] for check in bob.checks("batch") if check["Type"] == "tcp")

    wait_until(lambda: "refused" in output())
    batch.run("redis-server --port 8500 --save '' --daemonize yes --pidfile ''")
    wait_until(lambda: "Success" in output())
    address = batch.run("getent ahostsv4 db.service.consul")[1].split()[0]
    assert ip_address(address) in VIRTUAL_V4, "the mode is still transparent"


def test_expose_checks_without_a_namespace(mesh: UsersHost) -> None:
    bob = mesh.bob
    # The app listens on loopback only, so the agent cannot reach it at the host's address.
    bob.register("plain", 6400, Check={"TCP": f"{bob.host.address}:6400", "Interval": "1s"})
    Sidecar(bob, "plain", "--", "redis-server", "--bind", "127.0.0.1", "--port", "6400", "--save", "").wait_for(
        "Ready to accept"
    )
    assert "critical" in {check["Status"] for check in bob.checks("plain")}
    bob.api("PUT", "config", {"Kind": "service-defaults", "Name": "plain", "Expose": {"Checks": True}})
    bob.wait_healthy("plain")


def _is_gone(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE
    return True


@pytest.mark.parametrize("victim", ["sidecar", "keeper", "app", "successor"])
def test_nothing_is_left_after_kill_9(mesh: UsersHost, victim: str) -> None:
    name = f"killed-{victim}"
    mesh.bob.register(name)
    workers = "2" if victim == "sidecar" else "1"
    sidecar = Sidecar(mesh.bob, name, "-transparent", "-workers", workers, "--", *SHELL).wait_for()
    daemon = psutil.Process(int(sidecar.run("setsid sleep 600 >/dev/null 2>&1 & echo $!")[1]))
    processes = {"sidecar": psutil.Process(sidecar.process.pid)}
    for process in sidecar.processes()[1:]:
        command = process.cmdline()
        processes[
            "keeper" if "proxy.transparent.keeper" in command else "app" if command[0] == "sh" else str(process.pid)
        ] = process
    if victim == "successor":
        sidecar.process.send_signal(signal.SIGUSR2)
        processes[victim] = sidecar.wait_for("is the sidecar now").successor()
    try:
        processes[victim].kill()
        killed_at = time.monotonic()
        wait_until(lambda: all(map(_is_gone, (daemon, *processes.values()))))
        assert time.monotonic() - killed_at < KILL_TIMEOUT_S * 2, "something waited for a timeout"
    finally:
        with suppress(psutil.NoSuchProcess):
            daemon.kill()
    assert sidecar.process.wait() != 0


def test_the_hosts_resolver_daemons_are_hidden(mesh: UsersHost) -> None:
    mesh.bob.register("resolving")
    host_files = (
        "mount -t tmpfs tmpfs /run && mkdir -p /run/nscd /run/systemd/resolve && touch /run/nscd/socket "
        "/run/systemd/resolve/io.systemd.Resolve && echo 'nameserver 127.0.0.53\nsearch lan' >/run/resolv.conf && "
        'mount --bind /run/resolv.conf /etc/resolv.conf && exec "$@"'
    )  # in a mount namespace of this command
    app = "echo ===; find /run/nscd /run/systemd -type f -name '*[te]'; cat /etc/resolv.conf; echo ==="
    connect = (*LICTOR, "connect", "-service-id", "resolving-1", "-transparent", "--", "sh", "-c", app)
    bob = mesh.bob
    done = bob.host.run("sh", "-c", host_files, "sh", *bob.prefix, *connect, cwd=bob.home, env=bob.environment)
    assert done.stdout.split("===\n")[1] == "nameserver 127.0.0.1\nsearch lan\n"


def test_an_agent_restart_fails_no_check(mesh: UsersHost) -> None:
    cluster = mesh.bob.cluster
    cluster.stop("server-1")
    assert mesh.web.run(CURL) == (0, HELLO)
    logged = len(cluster.log("server-1").read_text())
    cluster.start()
    cluster.wait_ready()
    wait_until(lambda: any("Success" in check["Output"] for check in mesh.bob.checks("cache")))
    assert "service:cache-1 is now critical" not in cluster.log("server-1").read_text()[logged:]


def test_errors_name_the_alternative(mesh: UsersHost) -> None:
    mesh.bob.register("refused")
    connect = shlex.join([*LICTOR, "connect", "-service-id", "refused-1", "-transparent", "--", "true"])
    both = f"{connect}; echo status $?; {shlex.join(LICTOR)} check"
    # Each restriction exists only in namespaces that the test creates.
    for restriction, expected in (
        ("echo 0 >/proc/sys/user/max_user_namespaces", ("user.max_user_namespaces", "connect redirect-traffic")),
        (
            f"mount -t tmpfs tmpfs {os.path.realpath('/usr/sbin')}",
            ("install the nftables package", "declare upstreams"),
        ),
    ):
        done = mesh.bob.run("unshare", "-Urm", "sh", "-c", f"{restriction} && {both}", check=False)
        assert "status 1" in done.stdout
        for text in expected:
            assert text in done.stderr
            assert text in done.stdout, "lictor check reports the same"
