"""A migration on real hosts, with Lictor's sidecar and with Envoy: permissive mTLS, then redirection, then strict."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.hosts.cluster import LICTOR, environment, wait_until
from tests.support.envoy.sidecars import need_envoy
from tests.support.system.hosts import Host, Network

APP_UID = 61001
CURL_TIMEOUT = 28
APP = """
import http.server, socket, sys, threading

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(self.headers.get("X-Forwarded-Client-Cert", "anonymous").encode())

if sys.argv[1] == "http":
    http.server.ThreadingHTTPServer((sys.argv[2], int(sys.argv[3])), Handler).serve_forever()
server = socket.create_server((sys.argv[2], int(sys.argv[3])), family=socket.AF_INET6, dualstack_ipv6=True)
clients = []
while True:
    clients.append(server.accept()[0])
    clients[-1].sendall(b"hello\\n")  # the server speaks first
"""
CALLER = """
import os, socket, sys
os.setuid(int(sys.argv[3]))
try:
    with socket.create_connection((sys.argv[1], int(sys.argv[2]))) as sock:
        while data := sock.recv(99):
            print(data.decode(), end="", flush=True)
except OSError:
    pass
"""
"""Prints what it receives, and exits when the connection ends."""


@dataclass
class PermissiveHost:
    """A host with an agent, and a host outside the mesh."""

    host: Host
    legacy: Host

    def api(self, path: str, body: object = None) -> str:
        return self.host.ask_agent(f"/v1/{path}", json.dumps(body) if body else None)[1]

    def lictor(self, *words: str) -> str:
        return self.host.run(*LICTOR, *words, env=environment(), check=False).stdout

    def mode(self, service: str, mode: str, protocol: str = "tcp") -> str:
        entry = {"Kind": "service-defaults", "Name": service, "Protocol": protocol, "MutualTLSMode": mode}
        return self.api("config", entry)

    def allow(self, allowed: bool) -> None:
        assert self.api("config", {"Kind": "mesh", "AllowEnablingPermissiveMutualTLS": allowed}).strip() == "true"

    def start(self, kind: str, name: str, port: int, proxy: dict[str, Any]) -> None:
        """Register a service, and start its sidecar."""
        service = {"Name": name, "Port": port, "Connect": {"SidecarService": {"Proxy": proxy}}}
        assert self.api("agent/service/register", service) == ""
        envoy = ("envoy", "-admin-bind", f"127.0.0.1:{port + 10000}") if kind == "envoy" else ()
        with (self.host.directory / "log").open("a") as log:
            self.host.start(
                *LICTOR, "connect", *envoy, "-sidecar-for", name, env=environment(), stdout=log, stderr=log
            )

    def redirection(self, service: str) -> str:
        return next((row["Redirection"] for row in self.sidecars(service)), "")

    def sidecars(self, service: str) -> list[dict[str, Any]]:
        self.api("mesh/status?fresh")  # otherwise a sidecar reports only every 15 s
        return [row for row in json.loads(self.api("mesh/traffic"))["Sidecars"] if row["Service"] == service]

    def callers(self, service: str) -> list[tuple[str, int]] | None:
        """Return the address and open connections of each plaintext caller; None unless the service is permissive."""
        rows = [row["Plaintext"] for row in self.sidecars(service)]
        return [(item["Address"], item["Active"]) for item in rows[0]["Callers"]] if rows and rows[0] else None


def connect(host: Host, address: str, port: int, uid: int = 0) -> subprocess.Popen[bytes]:
    """Return a process that holds a connection, once the app has greeted it."""
    callers: list[subprocess.Popen[bytes]] = []

    def greeted() -> bool:
        caller = host.start(sys.executable, "-S", "-c", CALLER, address, str(port), str(uid), stdout=subprocess.PIPE)
        callers.append(caller)
        assert caller.stdout is not None
        with caller.stdout:
            return bool(caller.stdout.readline() == b"hello\n")

    wait_until(greeted)
    return callers[-1]


@pytest.fixture(scope="module")
def mesh() -> Iterator[PermissiveHost]:
    with Network() as network:
        mesh = PermissiveHost(network.add("mesh"), network.add("legacy"))
        for number, host in enumerate((mesh.host, mesh.legacy), 1):
            host.ip(f"address add 2001:db8::{number}/64 dev eth0 nodad")
        with (mesh.host.directory / "log").open("a") as log:
            mesh.host.start(
                *LICTOR, "agent", "-dev", "-bind", mesh.host.address, env=environment(), stdout=log, stderr=log
            )
        wait_until(mesh.host.agent_is_ready)
        yield mesh
        print((mesh.host.directory / "log").read_text()[-8000:])


def test_the_mesh_entry_must_allow_permissive_mode(mesh: PermissiveHost) -> None:
    mesh.allow(False)
    assert "AllowEnablingPermissiveMutualTLS=false" in mesh.mode("old", "permissive")
    mesh.allow(True)
    wait_until(lambda: mesh.mode("old", "permissive").strip() == "true")
    mesh.allow(False)
    assert mesh.mode("old", "permissive", "http").strip() == "true"  # it may stay permissive


def test_the_first_example_of_the_manual_applies(mesh: PermissiveHost) -> None:
    page = (Path(__file__).parents[2] / "docs/tasks/services.md").read_text()
    (example,) = re.findall(r"<<'END'\n(.*?)END\n", page, re.S)
    mesh.allow(False)
    assert "Applied" in mesh.host.run(*LICTOR, "apply", "-f", "-", env=environment(), input=example).stdout


@pytest.mark.parametrize(("kind", "port"), [("lictor", 7000), ("envoy", 7100)])
def test_plaintext_callers_are_listed_until_strict_mode_cuts_them(mesh: PermissiveHost, kind: str, port: int) -> None:
    if kind == "envoy":
        need_envoy()
    host, legacy, db, web = mesh.host, mesh.legacy, f"db-{kind}", f"web-{kind}"
    mesh.allow(True)
    wait_until(lambda: mesh.mode(db, "permissive").strip() == mesh.mode(web, "permissive", "http").strip() == "true")
    # db listens on all addresses, behind redirection. web listens on loopback, and its sidecar takes its place.
    web_port = port + 1 if kind == "lictor" else port + 2
    host.start(sys.executable, "-S", "-c", APP, "tcp", "", str(port))
    host.start(sys.executable, "-S", "-c", APP, "http", "127.0.0.1", str(web_port))
    mesh.start(kind, db, port, {"Mode": "transparent", "TransparentProxy": {"OutboundListenerPort": port + 3}})
    mesh.start(kind, web, port + 1, {"LocalServicePort": web_port})
    uid = APP_UID + port
    assert "Successfully" in mesh.lictor("connect", "redirect-traffic", "-proxy-id", db, "-app-uid", str(uid))

    def get() -> str:
        forged = "X-Forwarded-Client-Cert: URI=spiffe://forged"
        return legacy.run("curl", "-s", "-m5", "-H", forged, f"http://{host.address}:{port + 1}/", check=False).stdout

    plaintext = connect(legacy, host.address, port)
    wait_until(lambda: get() == "anonymous")
    assert mesh.api(f"connect/intentions/exact?source={db}&destination={db}", {"Action": "allow"}).strip() == "true"
    virtual = host.run("dig", "+short", "-p8600", "@127.0.0.1", f"{db}.virtual.consul").stdout.strip()
    mtls = connect(host, virtual, 1, uid)
    wait_until(lambda: mesh.callers(db) == [(legacy.address, 1)] and mesh.callers(web) == [(legacy.address, 0)])
    if kind == "lictor":
        assert f"{legacy.address} -> {db}: 1 connection, 1 open" in mesh.lictor("top")
        assert f"{web} has permissive mTLS, so plaintext callers bypass intentions: {legacy.address}" in mesh.api(
            "mesh/status"
        )

    ipv6 = connect(legacy, "2001:db8::1", port)
    wait_until(lambda: ("2001:db8::2", 1) in (mesh.callers(db) or ()) and mesh.redirection(db) == "verified")

    mesh.mode(db, "strict")
    mesh.mode(web, "strict", "http")
    wait_until(lambda: None not in (plaintext.poll(), ipv6.poll()) and get() == "")
    assert legacy.run("curl", "-s", "-m1", "--http0.9", f"http://{host.address}:{port}/", check=False).stdout == ""
    wait_until(lambda: mesh.callers(db) is None)
    assert mtls.poll() is None

    # The sidecar runs as root. The command rejects that user while the sidecar runs, so load the rules directly.
    flags = "connect", "redirect-traffic", "-proxy-id", db, "-app-uid", "0"
    assert "its own connections" in host.run(*LICTOR, *flags, env=environment(), check=False).stderr
    host.run("nft", "-f", "-", input=mesh.lictor(*flags, "-dry-run"))
    assert host.run("curl", "-s", "-m5", f"http://{legacy.address}/", check=False).returncode != CURL_TIMEOUT
    wait_until(lambda: "send the sidecar's own connections back" in mesh.api("mesh/status?fresh"))
    host.run("nft", "flush ruleset")
    wait_until(lambda: mesh.redirection(db) == "missing")
    assert "are missing or use other ports" in mesh.lictor("why", db, web)
    assert not json.loads(mesh.api("mesh/status"))["Healthy"]
    mesh.lictor("connect", "redirect-traffic", "-proxy-id", db, "-app-uid", str(uid))  # as advised
    wait_until(lambda: mesh.redirection(db) == "verified")


@pytest.mark.parametrize("kind", ["lictor", pytest.param("envoy", marks=pytest.mark.external)])
def test_a_port_that_the_rules_do_not_cover_is_reported(mesh: PermissiveHost, kind: str) -> None:
    if kind == "envoy":
        need_envoy()
    name, first = f"grown-{kind}", 7300 + 10 * (kind == "envoy")
    proxy = {"Mode": "transparent", "TransparentProxy": {"OutboundListenerPort": first + 8000}}
    advice = f"connect redirect-traffic -proxy-id {name} -app-uid"
    redirect = *advice.split(), str(APP_UID + first), "-exclude-inbound-port", str(first + 3)

    def findings() -> str:
        return " ".join(
            row["Text"] for row in json.loads(mesh.api("mesh/status?fresh"))["Troubles"] if advice in row["Remedy"]
        )

    mesh.start(kind, name, first, proxy)
    mesh.lictor(*redirect)
    wait_until(lambda: mesh.redirection(name) == "verified" and not findings())

    ports = [{"Name": f"p{n}", "Port": first + n, "Default": not n} for n in range(4)]
    service = {"Name": name, "Ports": ports, "Connect": {"SidecarService": {"Proxy": proxy}}}
    assert mesh.api("agent/service/register", service) == ""
    expected = "use other ports" if kind == "envoy" else f"without mTLS or intentions: {first + 1}, {first + 2} "
    wait_until(lambda: expected in findings() + " ")
    mesh.lictor(*redirect)
    wait_until(lambda: mesh.redirection(name) == "verified" and not findings())
