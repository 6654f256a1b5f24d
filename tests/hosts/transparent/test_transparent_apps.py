"""Apps under ``lictor connect -transparent`` work as they do outside: refusals, addresses, users, tools and UDP."""

import os
import pty
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from proxy.redirect.nft import find
from tests.hosts.cluster import LICTOR, host_cluster, wait_until
from tests.hosts.users import NOBODY, SHELL, Sidecar, User
from tests.support.nodes.processes import need

PYTHON = f"{sys.executable} -S"
HOST_V6, ALIVE, DEAD, SILENT = "2001:db8::7", "192.0.2.201", "192.0.2.202", "192.0.2.203"
"""Further addresses of the test's host."""
ELSEWHERE = "192.0.2.204"
SERVER = """
import socket, sys
family = socket.AF_INET6 if ":" in sys.argv[1] else socket.AF_INET
server = socket.create_server((sys.argv[1], int(sys.argv[2])), family=family)
print("listening", flush=True)
for number in range(1, 9999):
    server.accept()[0].sendall(b"%d" % number)
"""
"""Tells each client how many connections it has seen."""
CLIENT = """
import socket, sys
try:
    sock = socket.create_connection((sys.argv[1], int(sys.argv[2])), float(sys.argv[3]))
except ConnectionResetError:  # the reset has arrived before this process saw the handshake end
    sys.exit(print("reset"))
except OSError as error:
    sys.exit(print(type(error).__name__))
sock.settimeout(30)
try:
    print(sock.recv(9).decode() or "closed")
except ConnectionResetError:
    print("reset")
"""
NAME_SERVER = f"""
import socket
from dnslib import DNSRecord, RR, A, QTYPE
dns = socket.socket(type=socket.SOCK_DGRAM)
dns.bind(("127.0.0.1", 53))
print("listening", flush=True)
while True:
    query, client = dns.recvfrom(999)
    reply = DNSRecord.parse(query).reply()
    for address in ("{DEAD}", "{ALIVE}") if reply.q.qtype == QTYPE.A else ():
        reply.add_answer(RR(reply.q.qname, rdata=A(address)))
    dns.sendto(reply.pack(), client)
"""
NGINX = """
user nobody nogroup; daemon off; pid {0}/nginx.pid; error_log stderr; events {{}}
http {{
    access_log off; client_body_temp_path {0}/a; proxy_temp_path {0}/b; fastcgi_temp_path {0}/c;
    uwsgi_temp_path {0}/d; scgi_temp_path {0}/e;
    server {{ listen [::1]:80; return 200 $pid; }}
}}
"""
REFUSED = "ConnectionRefusedError"


def python(script: str) -> str:
    """Return a shell command of one line that runs a script."""
    return f"{PYTHON} -c {shlex.quote(f'exec({script!r})')}"


@dataclass
class AppsHost:
    """Alice runs ``web``, with two workers. The operator runs the services that it may call."""

    alice: User
    operator: User
    root: User
    web: Sidecar

    def call(self, host: str, port: int, timeout_s: float = 30) -> str:
        return self.web.run(f"{python(CLIENT)} {host} {port} {timeout_s}")[1]

    def service(self, name: str, port: int, *command: str, **fields: object) -> Sidecar:
        self.operator.register(name, port, **fields)
        self.operator.allow("web", name)
        return Sidecar(self.operator, name, "-transparent", "--", *command).wait_for()

    def on_host(self, script: str, *arguments: str) -> subprocess.Popen[bytes]:
        process = self.root.start(sys.executable, "-c", script, *arguments, stdout=subprocess.PIPE)
        assert process.stdout is not None
        assert process.stdout.readline()
        return process


@pytest.fixture(scope="module")
def mesh() -> Iterator[AppsHost]:
    need("curl", "nginx", "psql", "setpriv")
    with host_cluster(servers=1, clients=0) as cluster:
        cluster.start()
        alice, operator, root = (User(cluster, "server-1", uid) for uid in (61001, NOBODY, 0))
        for address in (HOST_V6, ALIVE, DEAD, SILENT):
            alice.host.ip(f"address add {address} dev lo")
        drop = f"table ip test {{ chain in {{ type filter hook input priority 0; ip daddr {SILENT} drop; }}; }}"
        alice.host.run("nft", drop)
        resolv_conf = cluster.network.directory / "resolv.conf"
        resolv_conf.write_text("nameserver 127.0.0.1\n")
        mount = 'mount --bind "$0" /etc/resolv.conf && exec "$@"'  # in a mount namespace of the command
        alice.prefix = ("sh", "-c", mount, str(resolv_conf), *alice.prefix)
        cluster.wait_ready()
        alice.register("web")
        flags = "-transparent", "-workers", "2", "-admin-port", "19000", "-pass", "7000"
        yield AppsHost(alice, operator, root, Sidecar(alice, "web", *flags, "--", *SHELL).wait_for())


@pytest.fixture(scope="module")
def queue(mesh: AppsHost) -> Sidecar:
    """A service on port 5672, whose app runs commands."""
    sidecar = mesh.service("queue", 5672, *SHELL)
    mesh.operator.wait_listed("queue")
    return sidecar


def serve(sidecar: Sidecar, address: str, port: int) -> str:
    """Start `SERVER` in a sidecar's app, and return the command that stops it."""
    start = f"{python(SERVER)} {address} {port} >listening 2>&1 &"
    pid = sidecar.run(f"rm -f listening; {start} until [ -s listening ]; do sleep 0.05; done; echo $!")[1]
    assert sidecar.run("cat listening")[1] == "listening"
    return f"kill {pid}; while [ -e /proc/{pid}/fd/0 ]; do sleep 0.05; done"


def test_libpq_fails_over_in_its_first_call(mesh: AppsHost, queue: Sidecar) -> None:
    postgres = max(Path("/usr/lib/postgresql").glob("*/bin"))
    start = f"{postgres}/initdb -D data -U app -A trust -N && exec {postgres}/postgres -D data -k ''"
    mesh.service("db", 5432, "sh", "-c", start).wait_for("ready to accept connections")
    mesh.operator.wait_healthy("db")
    wait_until(lambda: mesh.web.run("getent hosts db.service.consul")[0] == 0)
    hosts = f"queue.service.consul,{DEAD},db.service.consul"
    assert mesh.web.run(f"psql 'host={hosts} user=app dbname=postgres' -Atc 'select 6 * 7'") == (0, "42")


def test_a_port_probe_sees_whether_a_call_would_be_accepted(mesh: AppsHost, queue: Sidecar) -> None:
    wait_until(lambda: mesh.call("queue.service.consul", 5672) == REFUSED)
    assert mesh.web.run("bash -c 'echo >/dev/tcp/queue.service.consul/5672'")[0] == 1
    stop = serve(queue, "0.0.0.0", 5672)
    assert [mesh.call("queue.service.consul", 5672) for _ in range(2)] == ["1", "2"], "the app sees no probe"
    mesh.operator.revoke("web", "queue")
    wait_until(lambda: mesh.call("queue.service.consul", 5672) == REFUSED)
    logged = queue.log.read_text()
    assert "call from web" in logged, "the destination still records the denial"
    mesh.operator.allow("web", "queue")
    wait_until(lambda: mesh.call("queue.service.consul", 5672).isdigit())
    queue.run(stop)


def test_closed_ports_outside_the_mesh_are_refused(mesh: AppsHost) -> None:
    for host, port in ((DEAD, 7001), (HOST_V6, 7001), ("localhost", 7000), ("240.0.0.77", 80)):
        assert mesh.call(host, port) == REFUSED, host
    assert mesh.call(SILENT, 7001, timeout_s=1.5) == "TimeoutError"
    for host, port in ((HOST_V6, 7001), ("127.0.0.1", 7000)):
        server = mesh.on_host(SERVER, host, str(port))
        assert mesh.call(host, port) == "1", "the server sees no probe"
        server.kill()

    def failures() -> list[int]:
        rows = mesh.alice.api("GET", "mesh/traffic").get("Egress", ())
        return [row["Failed"] for row in rows if (row["Host"], row["Port"]) == (DEAD, 7001)]

    wait_until(lambda: any(failures()))


def test_a_burst_of_handshakes_is_held_and_released(mesh: AppsHost) -> None:
    server = mesh.on_host(SERVER, ALIVE, "7003")
    script = f"""
import socket
clients = [socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK) for _ in range(100)]
for sock in clients:
    sock.connect_ex(("{ALIVE}", 7003))
    sock.settimeout(60)
print(len({{sock.recv(9) for sock in clients}}))
"""
    assert mesh.web.run(python(script)) == (0, "100")
    server.kill()


def test_a_name_with_a_dead_address_fails_no_call(mesh: AppsHost) -> None:
    mesh.on_host(NAME_SERVER)
    mesh.on_host(SERVER, ALIVE, "7002")
    assert [mesh.call("two.example", 7002) for _ in range(4)] == ["1", "2", "3", "4"]


def test_the_app_may_bind_any_address(mesh: AppsHost) -> None:
    host = mesh.alice.host.address
    check = {"TCP": f"{host}:6000", "Interval": "1s"}
    sidecar = mesh.service("bound", 6000, *SHELL, Check=check)
    stranger = mesh.on_host(SERVER, host, "6000")
    for address in (host, "::1", HOST_V6):
        stop = serve(sidecar, address, 6000)
        wait_until(lambda: mesh.call("bound.service.consul", 6000).isdigit())
        mesh.operator.wait_healthy("bound")
        assert sidecar.run(f"{python(CLIENT)} {address} 6000 30")[1].isdigit(), "it reaches itself"
        sidecar.run(stop)
        assert mesh.call("bound.service.consul", 6000) in (REFUSED, "reset")
    assert mesh.root.run(sys.executable, "-c", CLIENT, host, "6000", "30").stdout == "1\n", "no call reached the host"
    stranger.kill()


def test_each_declared_port_is_found_or_refused(mesh: AppsHost) -> None:
    ports = [{"Name": name, "Port": 6100 + index, "Default": not index} for index, name in enumerate("abc")]
    sidecar = mesh.service("multi", 0, *SHELL, Ports=ports)
    serve(sidecar, mesh.alice.host.address, 6100)
    serve(sidecar, "::1", 6101)
    serve(sidecar, "0.0.0.0", 6103)
    for port in (6100, 6101):
        wait_until(lambda port=port: mesh.call("multi.service.consul", port).isdigit())
    assert [mesh.call("multi.service.consul", port) for port in (6102, 6103)] == [REFUSED] * 2, "closed, undeclared"


def test_nginx_switches_user_and_root_stays_confined(mesh: AppsHost) -> None:
    root = mesh.root
    root.home.chmod(0o755)
    (root.home / "nginx.conf").write_text(NGINX.format(root.home))
    root.register("site", 80)
    root.allow("web", "site")
    site = Sidecar(root, "site", "-transparent", "--", "nginx", "-e", "stderr", "-c", f"{root.home}/nginx.conf")
    site.wait_for()
    wait_until(lambda: mesh.web.run("curl -fsS http://site.service.consul/")[0] == 0)
    pid = int(mesh.web.run("curl -fsS http://site.service.consul/")[1])
    (worker,) = (process for process in site.processes() if process.pid == pid)
    assert worker.uids().effective == NOBODY
    (keeper,) = (process for process in site.processes() if "proxy.transparent.keeper" in process.cmdline())
    attempts = (
        "nft flush ruleset",
        "ip link add one type veth peer name two",
        "umount /etc/resolv.conf",
        f"nsenter --net=/proc/{site.process.pid}/ns/net true",
        f": </proc/{site.process.pid}/mem",
        f": </proc/{keeper.pid}/mem",
        f"{PYTHON} -c 'import socket; socket.socket(2, 3, 255)'",
        f"{PYTHON} -c 'import socket; socket.socket().setsockopt(1, socket.SO_MARK, 2)'",
    )
    script = "".join(f"({attempt}) 2>/dev/null && echo {shlex.quote(attempt)}; " for attempt in attempts)
    assert root.run(*LICTOR, "exec", "site", "--", "sh", "-c", script + "id -u").stdout == "0\n"
    site.process.kill()
    wait_until(lambda: not Path(f"/proc/{pid}/ns/net").exists())


def test_exec_runs_a_tool_for_the_owner_and_for_root_only(mesh: AppsHost, queue: Sidecar) -> None:
    stop = serve(queue, "127.0.0.1", 15672)
    tool = (*LICTOR, "exec", "queue", "--", sys.executable, "-S", "-c", CLIENT, "localhost", "15672", "30")
    assert mesh.operator.run(*tool).stdout == "1\n"
    denied = mesh.alice.run(*tool, check=False)
    assert (denied.returncode, f"belongs to user {NOBODY}" in denied.stderr) == (1, True)
    script = 'id -u; echo "$HOME" "$SECRET"; grep CapEff /proc/self/status; getent hosts web.service.consul >&2'
    done = mesh.root.run("env", "SECRET=x", *LICTOR, "exec", "queue-1", "--", "sh", "-c", script)
    assert done.stdout.split() == [str(NOBODY), str(mesh.operator.home), "CapEff:", "0" * 16]
    queue.run(stop)


def test_exec_leaves_the_exit_code_signals_and_terminal_to_the_command(mesh: AppsHost, queue: Sidecar) -> None:
    operator, prefix = mesh.operator, (*LICTOR, "exec", "queue", "--")
    assert operator.run(*prefix, "no-such-tool", check=False).returncode == 127
    done = operator.run(*prefix, "sh", "-c", "yes | head -1; exit 7", check=False)
    assert (done.returncode, done.stdout, done.stderr) == (7, "y\n", "")
    ours, terminal = pty.openpty()
    try:
        script = "[ -t 0 ] && read -r line && echo $line && exec sleep 600"
        process = operator.start(*prefix, "sh", "-c", script, stdin=terminal, stdout=subprocess.PIPE)
        os.write(ours, b"typed\n")
        assert process.stdout is not None
        assert process.stdout.readline() == b"typed\n"
        process.terminate()
        assert process.wait(60) == -signal.SIGTERM
    finally:
        os.close(ours)
        os.close(terminal)


def test_dropped_datagrams_are_counted_and_reported(mesh: AppsHost, queue: Sidecar) -> None:
    alice = mesh.alice
    send = "import socket; [socket.socket(2, 2).sendto(b'x', (host, 8125)) for host in %r]"
    mesh.web.run(f'{PYTHON} -c "{send % (["127.0.0.1"] * 3 + [ALIVE],)}"')
    samples = [
        f'lictor_udp_dropped_total{{destination="{key}:8125"}} {n}' for key, n in (("127.0.0.1", 3), (ALIVE, 1))
    ]
    wait_until(
        lambda: set(samples) <= set(alice.host.run("curl", "-s", "127.0.0.1:19000/metrics").stdout.split("\n"))
    )

    def is_reported(*command: str) -> bool:
        mesh.web.run(f'{PYTHON} -c "{send % (["127.0.0.1"],)}"')
        return "with -pass 8125/udp" in " ".join(alice.run(*LICTOR, *command, check=False).stdout.split())

    wait_until(lambda: is_reported("status"))
    wait_until(lambda: is_reported("why", "web", "queue"))


def test_a_refused_call_counts_once_although_both_families_are_tried(mesh: AppsHost) -> None:
    mesh.operator.register("denying", 6200)
    Sidecar(mesh.operator, "denying", "-admin-port", "19001").wait_for()
    mesh.operator.wait_listed("denying")
    count = "import socket; print(len({item[0] for item in socket.getaddrinfo('denying.service.consul', 1)}))"
    wait_until(lambda: mesh.web.run(python(count)) == (0, "2"))

    def refused() -> float:
        metrics = mesh.alice.host.run("curl", "-s", "127.0.0.1:19001/metrics").stdout.split("\n")
        return sum(float(line.split()[-1]) for line in metrics if line.startswith("lictor_refused_total"))

    wait_until(lambda: mesh.call("denying.service.consul", 6200) == REFUSED and refused() > 0)
    before = refused()
    assert [mesh.call("denying.service.consul", 6200) for _ in range(5)] == [REFUSED] * 5
    assert refused() == before + 5


def test_a_wildcard_listener_is_reached_at_the_hosts_addresses_only(mesh: AppsHost, queue: Sidecar) -> None:
    for wildcard, address in (("0.0.0.0", mesh.alice.host.address), ("::", HOST_V6)):
        stop = serve(queue, wildcard, 6300)
        assert queue.run(f"{python(CLIENT)} {address} 6300 30")[1] == "1"
        assert queue.run(f"{python(CLIENT)} 240.0.0.77 6300 30")[1] == REFUSED
        queue.run(stop)
    script = f"""
import socket
sock = socket.socket(type=socket.SOCK_DGRAM)
sock.bind(("0.0.0.0", 6300))
for host in ("{ELSEWHERE}", "{mesh.alice.host.address}"):
    sock.sendto(host.encode(), (host, 6300))
print(sock.recv(99).decode())
"""
    assert queue.run(python(script)) == (0, mesh.alice.host.address)
    queue.wait_for(f"dropped a UDP datagram to {ELSEWHERE}:6300")


def test_a_kernel_without_the_log_and_socket_expressions_gets_a_warning(mesh: AppsHost) -> None:
    user = User(mesh.alice.cluster, "server-1", 61002)
    nft = user.home / "nft"
    nft.write_text(f'#!/bin/sh\ncase $* in *" log "* | *" socket "*) exit 1;; esac\nexec {find()} "$@"\n')
    nft.chmod(0o755)
    user.environment["PATH"] = f"{user.home}:{user.environment['PATH']}"
    user.register("plain")
    sidecar = Sidecar(user, "plain", "-transparent", "--", *SHELL).wait_for().wait_for("the kernel lacks")
    server = mesh.on_host(SERVER, ALIVE, "7005")
    assert sidecar.run(f"{python(CLIENT)} {ALIVE} 7005 30")[1] == "1"
    server.kill()


def test_refusals_and_exec_survive_a_reload(mesh: AppsHost) -> None:
    mesh.web.process.send_signal(signal.SIGUSR2)
    mesh.web.wait_for("is the sidecar now")
    own = "-pid", str(mesh.web.process.pid)  # other tests have a service of this name
    command = *LICTOR, "exec", *own, "web", "--", sys.executable, "-S", "-c", CLIENT, DEAD, "7004", "30"
    wait_until(lambda: mesh.alice.run(*command).stdout == REFUSED + "\n")
