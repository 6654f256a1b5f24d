"""After a power cut, a server, an agent, sidecars and gateways come back in any order, with ACLs on."""

import json
import os
import signal
import socket
import ssl
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest

from cli.api.client import Api
from node.agent.proxy_config.cache.saved_view import ViewFile
from node.agent.proxy_config.cache.sidecars import SidecarFile
from node.agent.proxy_config.cache.tokens import TokenFile
from node.backend.state_reads.views import canonical
from node.config.file import parse_config
from node.processes.sidecar.startup import RetryingApi
from node.security.tls import certificates as pki
from tests.support.apps.threads import QuietHandler, serving_http
from tests.support.envoy.sidecars import need_envoy
from tests.support.gateways.ingress import certificate_for
from tests.support.nodes.processes import ROOT, running
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow


MANAGEMENT = "6b1d0c52-0000-4000-8000-000000000001"
PROXIES = {
    "edge": ["gateway", "edge"],
    "egress": ["gateway", "egress"],
    "api": ["connect", "-sidecar-for", "api"],
    "web": ["connect", "-sidecar-for", "web"],
    "shop": ["connect", "envoy", "-sidecar-for", "shop"],
}


class App(QuietHandler):
    def do_GET(self) -> None:
        self.answer(200, b"ok")


class Host:
    """A server, and an agent with five proxies: edge, web and shop call api, and web an external service."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.directory, self._stack = directory, stack
        rpc, server_http, http, self.grpc, self.https, *ports = free_ports(12)
        self.ports = dict(zip(("api", "web", "shop", "egress", "web-api", "web-ext", "shop-api"), ports, strict=True))
        self.address, self.tokens = f"127.0.0.1:{http}", dict[str, Any]()
        self.api, self.server = Api(self.address, token=MANAGEMENT), Api(f"127.0.0.1:{server_http}", token=MANAGEMENT)
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.certificate = certificate_for("127.0.0.1")
        (directory / "token").touch(mode=0o600)
        (directory / "token").write_text(MANAGEMENT)
        text = (
            '[cluster]\ndata_dir = "data"\nacl_enabled = true\nacl_token_file = "token"\n'
            f'[nodes.server]\nrole = "server"\nrpc_port = {rpc}\nhttp_port = {server_http}\ndns_port = 0\n'
            f'grpc_port = 0\n[nodes.agent]\nrole = "client"\nhttp_port = {http}\ndns_port = 0\n'
            f"grpc_port = {self.grpc}\n"
        )
        (directory / "cluster.toml").write_text(text)
        pki.ensure_local_pki(parse_config(text, directory / "cluster.toml"))

    def configure(self, app_port: int) -> None:
        """Register and allow everything."""
        put = RetryingApi(self.address, token=MANAGEMENT, retry_for_s=PATIENCE_S).put
        put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
        for name in PROXIES:
            self.new_token(name)
        for name, called in (("api", ()), ("web", ("api", "ext")), ("shop", ("api",))):
            upstreams = [{"DestinationName": one, "LocalBindPort": self.ports[f"{name}-{one}"]} for one in called]
            sidecar = {"Port": self.ports[name], "Proxy": {"Upstreams": upstreams}}
            service = {"Name": name, "Port": app_port, "Connect": {"SidecarService": sidecar}}
            put("/v1/agent/service/register", service)
        external = {"Service": "ext", "Address": "127.0.0.1", "Port": app_port}
        put("/v1/catalog/register", {"Node": "far", "Address": "127.0.0.1", "Service": external})
        pem = {"Certificate": self.certificate.certificate, "PrivateKey": self.certificate.private_key}
        tls = {"Certificates": [{"Kind": "inline-certificate", "Name": "site"}]}
        listener = {"Name": "web", "Port": self.https, "Protocol": "http", "TLS": tls}
        rules = [{"Services": [{"Name": "api"}]}]
        for entry in (
            {"Kind": "inline-certificate", "Name": "site", **pem},
            {"Kind": "api-gateway", "Name": "edge", "Listeners": [listener]},
            {"Kind": "http-route", "Name": "all", "Parents": [{"Name": "edge"}], "Rules": rules},
            {"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "ext"}]},
        ):
            put("/v1/config", entry)
        for source, destination in (("edge", "api"), ("web", "api"), ("shop", "api"), ("web", "ext")):
            put("/v1/connect/intentions/exact", {"Action": "allow"}, {"source": source, "destination": destination})

    def new_token(self, name: str) -> None:
        """Put a new token into a proxy's token file."""
        self.tokens[name] = self.api.put("/v1/acl/token", {"ServiceIdentities": [{"ServiceName": name}]}).json()
        (self.directory / f"{name}.token").write_text(self.tokens[name]["SecretID"])

    def start(self, *names: str) -> None:
        for name in names:
            words = ["agent", "-config", str(self.directory / "cluster.toml"), "-node", name]
            if name in PROXIES:
                words = [*PROXIES[name], "-http-addr", self.address, "-token-file", f"{self.directory}/{name}.token"]
                words += {"shop": ["-grpc-addr", f"127.0.0.1:{self.grpc}"]}.get(name, ["-drain", "0s"])
                words += ["-port", str(self.ports[name])] if name == "egress" else []
            with (self.directory / f"{name}.log").open("w") as log:
                command = [sys.executable, "-m", "cli", *words]
                self.processes[name] = self._stack.enter_context(running(command, cwd=ROOT, stdout=log, stderr=log))

    def kill(self, *names: str) -> None:
        """Kill processes. The agent's next start needs its cache, so that must be on disk first."""
        if "agent" in names:
            wait_until(lambda: not self.uncached(), explain=self.uncached)
        for name in names:
            os.killpg(self.processes[name].pid, signal.SIGKILL)
            self.processes.pop(name).wait()

    def cut_power(self) -> None:
        """Kill everything; the agent first, so that it reports nothing."""
        self.kill(*sorted(self.processes, key=lambda name: name != "agent"))
        wait_until(lambda: not self.working())

    def log(self, name: str) -> str:
        return (self.directory / f"{name}.log").read_text()

    def logs(self, name: str, text: str) -> None:
        wait_until(lambda: text in self.log(name), explain=lambda: self.log(name))

    def working(self) -> set[str]:
        """Return the calls that succeed."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(cadata=self.certificate.certificate)
        urls = {call: f"http://127.0.0.1:{port}/" for call, port in self.ports.items() if "-" in call}
        found = set()
        for call, url in {**urls, "edge-api": f"https://127.0.0.1:{self.https}/"}.items():
            try:
                with urllib.request.urlopen(url, timeout=2, context=context):
                    found.add(call)
            except OSError:
                continue
        return found

    def serves(self, *calls: str) -> None:
        """Wait until exactly these calls succeed; by default all."""
        wanted = set(calls or ("edge-api", "web-api", "web-ext", "shop-api"))
        logs = lambda: "\n".join(f"== {name}\n{self.log(name)[-1500:]}" for name in self.processes)  # noqa: E731
        wait_until(lambda: self.working() == wanted, explain=lambda: f"{self.working()}\n{logs()}")

    def cached[T](self, folder: str, kind: type[T]) -> list[T]:
        """Return the content of a folder in the agent's cache."""
        contents = []
        for file in (self.directory / "data" / "agent" / "agent" / "cache" / folder).glob("*.cache"):
            with suppress(FileNotFoundError, msgspec.DecodeError):  # it is being removed or created
                contents.append(msgspec.msgpack.decode(file.read_bytes(), type=kind))
        return contents

    def uncached(self) -> list[str]:
        """Return what the proxies use, but the agent's disk still lacks. The agent writes it in the background."""
        sidecars = {file.service: file for file in self.cached("sidecars", SidecarFile)}
        accessors = {file.accessor_id for file in self.cached("tokens", TokenFile) if file.grants}
        views = {canonical(file.name, file.params): file for file in self.cached("views", ViewFile)}
        missing = [f"the proxy {name}" for name in PROXIES if name not in sidecars]
        missing += [f"the token of {name}" for name in PROXIES if self.tokens[name]["AccessorID"] not in accessors]
        missing += [f"the view {view_id}" for file in sidecars.values() for view_id in file.views - views.keys()]
        for view_id, view in views.items():
            has_callees = view.name.startswith("health.") and view.params.get("service") in ("api", "ext")
            if has_callees and (not view.rows or "critical" in str(view.rows)):
                missing.append(f"healthy instances in {view_id}")
        if not any(view.key for view in views.values()):
            missing.append("the gateway's private key")
        return missing

    def has_cached_intention(self, source: str, destination: str) -> bool:
        """Whether the agent's disk has this intention for the destination's proxy."""
        return any(
            row["SourceName"] == source
            for view in self.cached("views", ViewFile)
            if view.name == "intentions.match" and {"destination", destination} <= set(map(str, view.params.values()))
            for row in view.rows.values()
        )

    def troubles(self) -> str:
        return json.dumps(self.api.get("/v1/mesh/status").json()["Troubles"])


@pytest.fixture(scope="module")
def booted(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
    need_envoy()
    with ExitStack() as stack:
        host = Host(tmp_path_factory.mktemp("boot"), stack)
        host.start("server", "agent")
        host.configure(stack.enter_context(serving_http(App)))
        yield host


@pytest.fixture
def host(booted: Host) -> Host:
    """The host with everything running, and all instances known to the agent."""
    booted.start(*(name for name in ("server", "agent", *PROXIES) if name not in booted.processes))
    booted.serves()
    return booted


def test_a_rejected_token_is_reported_and_blocks_inbound_calls_until_a_reload(host: Host) -> None:
    accessors = {name: host.tokens[name]["AccessorID"] for name in ("api", "egress", "edge")}
    for name, accessor in accessors.items():
        host.api.write("DELETE", f"/v1/acl/token/{accessor}")
        host.logs(name, f"its ACL token (accessor ID {accessor}) was deleted")
    wait_until(lambda: not host.working())
    wait_until(lambda: all(one in host.troubles() for one in accessors.values()), explain=host.troubles)
    assert accessors["api"] in host.api.get("/v1/mesh/why", {"source": "web", "destination": "api"}).text
    for name in accessors:
        assert host.tokens[name]["SecretID"] not in host.log(name) + host.log("agent") + host.troubles()
        host.new_token(name)
        host.processes[name].send_signal(signal.SIGUSR2)
    host.serves()
    wait_until(lambda: "ACL token" not in host.troubles(), explain=host.troubles)


def test_tokens_deleted_while_the_agent_was_down(host: Host) -> None:
    def has_mesh_port() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", host.ports["shop"])) == 0

    assert has_mesh_port()
    host.kill("agent")
    for name in ("shop", "egress"):
        host.server.write("DELETE", f"/v1/acl/token/{host.tokens[name]['AccessorID']}")
    host.start("agent")
    host.serves("edge-api", "web-api", "shop-api")
    host.logs("shop", host.tokens["shop"]["AccessorID"])
    wait_until(lambda: not has_mesh_port())
    wait_until(lambda: host.tokens["egress"]["AccessorID"] in host.troubles())
    for name in ("shop", "egress"):
        host.new_token(name)
        host.kill(name)


def test_proxies_first_then_the_agent_and_no_server(host: Host) -> None:
    host.cut_power()
    host.start(*PROXIES)
    for name in PROXIES:
        host.logs(name, "Waiting")
    host.start("agent")
    host.serves()

    host.processes["edge"].send_signal(signal.SIGUSR2)
    host.logs("edge", "is the sidecar now")
    host.serves()

    host.processes["egress"].terminate()  # as `systemctl restart`: it deregisters itself
    host.processes["egress"].wait(PATIENCE_S)
    host.start("egress")
    host.serves()

    host.start("server")
    pair = {"source": "web", "destination": "api"}
    RetryingApi(host.address, token=MANAGEMENT, retry_for_s=PATIENCE_S).write(
        "DELETE", "/v1/connect/intentions/exact", None, pair
    )
    host.serves("edge-api", "web-ext", "shop-api")
    wait_until(lambda: not host.has_cached_intention(**pair))
    host.api.put("/v1/connect/intentions/exact", {"Action": "allow"}, pair)
    # Proxies get it before the disk does, and the next test cuts the power.
    wait_until(lambda: host.has_cached_intention(**pair))


def test_an_incomplete_cache_affects_only_the_calls_that_need_the_missing_data(host: Host) -> None:
    host.cut_power()
    for file in (host.directory / "data" / "agent" / "agent" / "cache" / "views").glob("*.cache"):
        view = msgspec.msgpack.decode(file.read_bytes(), type=ViewFile)
        if view.name == "gateway.plan" or (view.name.startswith("health.") and view.params.get("service") == "ext"):
            file.unlink()
    host.start("agent", *PROXIES)
    host.serves("web-api", "shop-api")
    for query in ("gateway.plan", "health.connect", "health.service"):
        host.logs("agent", f"Waiting for: {query}")
    host.start("server")
    host.serves()


def test_the_agent_without_its_cache_then_the_proxies_and_the_server_last(host: Host) -> None:
    host.cut_power()
    cached = list((host.directory / "data" / "agent" / "agent" / "cache").glob("*/*"))
    assert any(host.certificate.private_key.encode() in file.read_bytes() for file in cached)
    for file in cached:
        assert file.stat().st_mode & 0o777 == 0o600
        assert not any(one["SecretID"].encode() in file.read_bytes() for one in host.tokens.values())
        file.unlink()
    host.start("agent", *PROXIES)
    for name in PROXIES:
        host.logs(name, "No server is reachable to verify the ACL token")
    host.start("server")
    host.serves()


def test_the_server_first_then_the_proxies_and_the_agent_last(host: Host) -> None:
    host.cut_power()
    host.start("server", *PROXIES)
    host.logs("server", "ready: ")
    host.start("agent")
    host.serves()
