"""Two gateways on separate hosts: external clients keep working when one gateway is killed."""

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest

from tests.hosts.cluster import LICTOR, ROOT, HostCluster, environment, host_cluster, wait_until
from tests.hosts.gateway_site import SITE, write
from tests.support.gateways.ingress import certificate_for
from tests.support.system.hosts import Host

CALLS = """
import asyncio
from tests.support.apps.grpc_echo import GrpcEcho

async def main():
    async with GrpcEcho() as echo:
        print(echo.port, flush=True)
        await asyncio.Event().wait()

asyncio.run(main())
"""
CHAT = """
import asyncio
from websockets.asyncio.server import serve

async def echo(socket):
    async for message in socket:
        await socket.send("heard " + message)

async def main():
    async with serve(echo, "127.0.0.1", 8082) as server:
        await server.serve_forever()

asyncio.run(main())
"""
CALL = """
import sys, grpc
credentials = grpc.ssl_channel_credentials(open("shop.pem", "rb").read())
with grpc.secure_channel(sys.argv[1], credentials) as channel:
    print(channel.unary_unary("/test.Echo/Unary")(b"hello", timeout=20).decode())
"""
LOAD = """
import http.client, ssl, sys, time
trusting = ssl.create_default_context(cafile="shop.pem")
while True:
    try:
        calls = http.client.HTTPSConnection(sys.argv[1], 8443, timeout=20, context=trusting)
        for _ in range(20):
            calls.request("GET", "/")
            answer = calls.getresponse()
            answer.read()
            print(answer.status, flush=True)
            time.sleep(0.02)
        calls.close()
    except OSError:
        print("lost", flush=True)
"""
"""Requests one after another, on a connection for each 20."""


class Edge(NamedTuple):
    """Two gateways, and a host outside."""

    cluster: HostCluster
    gateways: list[subprocess.Popen[Any]]
    addresses: list[str]
    outside: Host

    def type(self, line: str) -> str:
        """Type a line in a terminal outside; return what is printed."""
        shell = {**environment(), "SSL_CERT_FILE": "shop.pem"}
        done = self.outside.run("sh", "-c", line, cwd=self.outside.directory, env=shell, check=False)
        return str(done.stdout)

    def start(self, name: str, *command: str) -> subprocess.Popen[Any]:
        """Start a program outside that prints to a file."""
        with (self.outside.directory / name).open("wb") as output:
            return self.outside.start(*command, cwd=self.outside.directory, env=environment(), stdout=output)

    def printed(self, name: str) -> list[str]:
        """Return the lines that it has printed."""
        return (self.outside.directory / name).read_text().split()


@pytest.fixture
def edge() -> Iterator[Edge]:
    with host_cluster(servers=1, clients=2) as cluster:
        cluster.start()
        cluster.wait_ready()
        apps = cluster.hosts["server-1"]
        started = {"cwd": ROOT, "env": environment()}
        apps.start(sys.executable, "-c", SITE, **started)
        apps.start(sys.executable, "-c", CHAT, **started)
        calls = apps.start(sys.executable, "-c", CALLS, stdout=subprocess.PIPE, text=True, **started)
        assert calls.stdout is not None
        ports = {"site": 8080, "chat": 8082, "calls": int(calls.stdout.readline())}
        parents = [{"Kind": "api-gateway", "Name": "edge"}]
        paths = {"site": "/", "chat": "/chat", "calls": "/test.Echo/"}
        for name, port in ports.items():
            write(
                cluster, {"Kind": "service-defaults", "Name": name, "Protocol": "grpc" if name == "calls" else "http"}
            )
            rule = {"Matches": [{"Path": {"Match": "prefix", "Value": paths[name]}}], "Services": [{"Name": name}]}
            write(cluster, {"Kind": "http-route", "Name": name, "Parents": parents, "Rules": [rule]})
            cluster.lictor("server-1", "intentions", "create", "edge", name)
            cluster.connect("server-1", name, port=port)
        names = ("client-1", "client-2")
        addresses = [cluster.hosts[name].address for name in names]
        shown = certificate_for("shop.example", *addresses)
        kept = {"Certificate": shown.certificate, "PrivateKey": shown.private_key}
        write(cluster, {"Kind": "inline-certificate", "Name": "shop", **kept})
        tls = {"Certificates": [{"Kind": "inline-certificate", "Name": "shop"}]}
        write(
            cluster, {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "web", "Port": 8443, "TLS": tls}]}
        )
        gateways = []
        for workers, name in enumerate(names, 1):
            host = cluster.hosts[name]
            command = (*LICTOR, "gateway", "edge", "-id", f"edge-{name}", "-workers", str(workers))
            gateways.append(host.start(*command, cwd=host.directory, env=environment()))
        outside = cluster.network.add("outside")
        (outside.directory / "shop.pem").write_text(shown.certificate)
        edge = Edge(cluster, gateways, addresses, outside)
        for address in addresses:
            wait_until(
                lambda address=address: "open" in edge.type(f"curl -s --cacert shop.pem https://{address}:8443/")
            )
        yield edge


def test_external_clients_survive_the_loss_of_one_of_two_gateways(edge: Edge) -> None:
    for address in edge.addresses:
        for version in ("--http1.1", "--http2"):
            assert "open" in edge.type(f"curl -s {version} --cacert shop.pem https://{address}:8443/")
        (edge.outside.directory / "call.py").write_text(CALL)
        assert edge.type(f"{sys.executable} call.py {address}:8443").endswith("hello\n")
        talk = f"{sys.executable} -m websockets wss://{address}:8443/chat | tee chat"
        (edge.outside.directory / "chat").write_text("")  # the loop below must not find an earlier reply
        chat = edge.type(
            f"(echo you there; timeout 20 sh -c 'until grep -q heard chat; do sleep 0.1; done') | {talk}"
        )
        assert "heard you there" in chat
    if browser := shutil.which("chromium-headless-shell") or shutil.which("chromium"):
        options = "--headless --no-sandbox --disable-gpu --ignore-certificate-errors --user-data-dir=browser"
        assert "the shop is open" in edge.type(f"{browser} {options} --dump-dom https://{edge.addresses[0]}:8443/")

    live = []
    for number, address in enumerate(edge.addresses):
        edge.start(f"load-{number}", sys.executable, "-c", LOAD, address)
        url = f"https://{address}:8443/live"
        live.append(edge.start(f"live-{number}", "curl", "-sN", "--cacert", "shop.pem", url))
    wait_until(lambda: all(len(edge.printed(f"{what}-{at}")) > 20 for what in ("load", "live") for at in (0, 1)))
    edge.gateways[0].kill()
    wait_until(lambda: "lost" in edge.printed("load-0"))
    assert live[0].wait(20), "a request under way by the killed gateway breaks"
    before = {name: len(edge.printed(name)) for name in ("load-1", "live-1")}
    wait_until(lambda: all(len(edge.printed(name)) > count + 50 for name, count in before.items()))
    assert set(edge.printed("load-1")) == {"200"}
    assert live[1].poll() is None
    both = ",".join(edge.addresses)
    shop = "https://shop.example:8443/"
    assert re.search("open", edge.type(f"curl -s --cacert shop.pem --resolve shop.example:8443:{both} {shop}"))
