"""The mesh and the steps of the scenarios in ``test_both_proxies.py``.

Each proxy has a caller, ``from-PROXY``, and two destinations, ``tcp-PROXY`` and ``http-PROXY``. The other services
have built-in sidecars and are shared.
"""

import http.client
import json
import urllib.request
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from http.server import ThreadingHTTPServer
from pathlib import Path
from typing import Any, ClassVar

from cli.api.client import Api
from node.processes.sidecar.ready_line import READY
from tests.support.apps.threads import QuietHandler, serving
from tests.support.envoy.sidecars import ENVOY, LICTOR, TIMEOUT_S, echo
from tests.support.nodes.dev_agent import LICTOR as COMMAND
from tests.support.nodes.dev_agent import dev_agent, running
from tests.support.ports import free_ports
from tests.support.promises import wait_until

PROXIES = (LICTOR, ENVOY)
SUBSETS = {name: {"Filter": f"Service.Meta.version == {name}"} for name in ("v1", "v2")}
CALLS = 24
"""How many calls make up one observation."""


class App(QuietHandler):
    """Describes each request. ``/flaky`` fails each request's first attempt, and ``/hang`` never responds."""

    attempted: ClassVar[set[str]] = set()

    def do_GET(self) -> None:
        if self.path == "/hang":
            self.rfile.read(1)  # until the proxy gives up
            self.close_connection = True
        elif self.path == "/flaky" and self.headers["x-call"] not in self.attempted:
            self.attempted.add(self.headers["x-call"])
            self.answer(503, b"")
        else:
            headers = {name.lower(): ",".join(self.headers.get_all(name, ())) for name in self.headers}
            seen = {"instance": self.server.name.decode(), "path": self.path, "headers": headers}  # type: ignore[attr-defined]
            self.answer(200, json.dumps(seen).encode())

    do_POST = do_GET


@dataclass(frozen=True)
class Reply:
    """A response. Its status is 0 if the connection was closed instead."""

    status: int
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes = b""

    @property
    def seen(self) -> Any:
        """The request as the app saw it."""
        return json.loads(self.body)

    def summary(self) -> object:
        """Return ``INSTANCE PATH`` if an app has served the request, or else the status."""
        return f"{self.seen['instance']} {self.seen['path']}" if self.status == 200 else self.status


class Mesh:
    """A cluster with a peer, ``eu``."""

    def __init__(self, stack: ExitStack, directory: Path, agent: str, peer_agent: str) -> None:
        self._stack, self._directory = stack, directory
        self.agent, self.peer_agent = agent, peer_agent
        self.api, self.peer_api = Api(agent), Api(peer_agent)
        self.ports: dict[tuple[str, str], int] = {}
        """By calling proxy and upstream."""
        self._logs: list[Path] = []

    def app(self, name: str) -> int:
        """Start an `App`, and return its port."""
        return self._stack.enter_context(serving(ThreadingHTTPServer(("127.0.0.1", 0), App), name))

    def run(self, name: str, *words: str) -> None:
        """Start a proxy or a gateway. Only a few start at once, so that a slow machine delays none for long."""
        self.wait_until_ready(but_last=3)
        self._logs.append(log := self._directory / f"{name}.log")
        self._stack.enter_context(running(*COMMAND, *words, log=log))

    def instance(
        self, id: str, port: int, *, proxy: str = LICTOR, agent: str = "", sidecar: Any = None, **fields: Any
    ) -> None:
        """Register ``SERVICE-N`` and start its sidecar. ``sidecar``: the fields of its ``Proxy``."""
        agent = agent or self.agent
        connect = {"SidecarService": {"Port": free_ports(1)[0], "Proxy": sidecar or {}}}
        body = {"Name": id.rpartition("-")[0], "ID": id, "Port": port, "Connect": connect, **fields}
        Api(agent).put("/v1/agent/service/register", body)
        flags = ("-sidecar-for", id, "-drain", "0s", "-http-addr", agent)
        self.run(id, "connect", *(("envoy", *flags, "--", "--concurrency", "1") if proxy == ENVOY else flags))

    def active_listeners(self, instance: str) -> str:
        """Return the listeners that an instance's Envoy is using, as text."""
        admin = (self._directory / f"{instance}.log").read_text().partition("admin     ")[2].split()[0]
        with urllib.request.urlopen(f"{admin}config_dump?resource=dynamic_listeners", timeout=TIMEOUT_S) as response:
            return json.dumps([row.get("active_state") for row in json.load(response).get("configs", ())])

    def wait_until_ready(self, but_last: int = 0) -> None:
        for log in self._logs[: -but_last or None]:
            wait_until(lambda log=log: READY in log.read_text(), TIMEOUT_S, explain=log.read_text)


def _allow_callers(service: str, **fields: str) -> dict[str, Any]:
    sources = [{"Name": f"from-{proxy}", "Action": "allow", **fields} for proxy in PROXIES]
    return {"Kind": "service-intentions", "Name": service, "Sources": sources}


def _start_peer(mesh: Mesh) -> None:
    """Export ``far`` from the peer, behind a mesh gateway that has a hostname as its address."""
    token = mesh.peer_api.write("POST", "/v1/peering/token", {"PeerName": "us"}).json()["PeeringToken"]
    mesh.api.write("POST", "/v1/peering/establish", {"PeerName": "eu", "PeeringToken": token})
    exports = [{"Name": "far", "Consumers": [{"Peer": "us"}]}]
    for entry in (
        {"Kind": "service-defaults", "Name": "far", "Protocol": "http"},
        {"Kind": "exported-services", "Name": "default", "Services": exports},
        _allow_callers("far", Peer="us"),
    ):
        mesh.peer_api.put("/v1/config", entry)
    for number in (1, 2):
        mesh.instance(
            f"far-{number}", mesh.app(f"far-{number}"), agent=mesh.peer_agent, Meta={"version": f"v{number}"}
        )
    (port,) = free_ports(1)
    addresses = ("-bind-address", "127.0.0.1", "-port", str(port), "-wan-address", f"localhost:{port}")
    mesh.run("mesh-gateway", "gateway", "-kind", "mesh", *addresses, "-http-addr", mesh.peer_agent)


def _start_backends(mesh: Mesh) -> None:
    destination = {"Addresses": ["localhost"], "Port": mesh.app("external")}
    for entry in (
        {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}},
        *({"Kind": "service-defaults", "Name": f"tcp-{name}", "Protocol": "tcp"} for name in (*PROXIES, "named")),
        {"Kind": "service-defaults", "Name": "external", "Destination": destination},
        {"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "external"}, {"Name": "legacy"}]},
        {"Kind": "service-resolver", "Name": "blue", "Subsets": SUBSETS},
        {"Kind": "service-intentions", "Name": "*", "Sources": [{"Name": "*", "Action": "deny"}]},
        *map(_allow_callers, ("blue", "green", "named", "tcp-named", "external", "legacy")),
    ):
        mesh.api.put("/v1/config", entry)
    on_loopback = {"Config": {"bind_address": "127.0.0.1"}}
    for number in (1, 2):
        mesh.instance(f"blue-{number}", mesh.app(f"blue-{number}"), Meta={"version": f"v{number}"})
    mesh.instance("green-1", mesh.app("green-1"), Check={"CheckID": "green", "TTL": "1h", "Status": "passing"})
    mesh.instance("named-1", mesh.app("named-1"), Address="localhost", sidecar=on_loopback)
    mesh.instance("named-2", mesh.app("named-2"))
    mesh.instance("tcp-named-1", mesh.app("tcp-named-1"), Address="localhost", sidecar=on_loopback)
    mesh.run("egress", "gateway", "egress", "-http-addr", mesh.agent)


@contextmanager
def scenario_mesh(directory: Path, upstreams: set[str]) -> Iterator[Mesh]:
    """Run the mesh. Both callers get these upstreams; ``far`` is the peer's, and ``panic`` has a threshold."""
    with ExitStack() as stack:
        (directory / "eu").mkdir()
        agents = (stack.enter_context(dev_agent(path)) for path in (directory, directory / "eu"))
        mesh = Mesh(stack, directory, *agents)
        _start_peer(mesh)
        _start_backends(mesh)
        for proxy in PROXIES:
            mesh.instance(f"tcp-{proxy}-1", stack.enter_context(echo()), proxy=proxy)
            by_name = {"LocalServiceAddress": "localhost"}
            mesh.instance(f"http-{proxy}-1", mesh.app("app"), proxy=proxy, sidecar=by_name)
            rows = []
            for name in sorted(upstreams):
                (port,) = (mesh.ports[proxy, name],) = free_ports(1)
                peer = {"DestinationPeer": "eu"} if name == "far" else {}
                config = {"panic_threshold": 0.5} if name == "panic" else {}
                rows.append({"DestinationName": name, "LocalBindPort": port, "Config": config, **peer})
            sidecar = {"Upstreams": rows, "MeshGateway": {"Mode": "remote"}}
            mesh.instance(f"from-{proxy}-1", 0, proxy=proxy, sidecar=sidecar)
        mesh.wait_until_ready()
        yield mesh


@dataclass
class Run:
    """One scenario with one proxy. Its changes are undone by ``undo``."""

    mesh: Mesh
    proxy: str
    upstream: str
    undo: ExitStack

    @property
    def api(self) -> Api:
        """The API of the upstream's cluster."""
        return self.mesh.peer_api if self.upstream == "far" else self.mesh.api

    def address(self, caller: str = "") -> str:
        return f"127.0.0.1:{self.mesh.ports[caller or self.proxy, self.upstream]}"

    def request(self, line: str, headers: Mapping[str, str] = {}, caller: str = "") -> Reply:
        """Send a request, such as ``GET /``, on a new connection."""
        connection = http.client.HTTPConnection(self.address(caller), timeout=TIMEOUT_S)
        try:
            method, path = line.split()
            connection.request(method, path, headers={"x-call": uuid.uuid4().hex, **headers})
            response = connection.getresponse()
            return Reply(
                response.status, {name.lower(): text for name, text in response.getheaders()}, response.read()
            )
        except ConnectionError, http.client.HTTPException:
            return Reply(0)
        finally:
            connection.close()


Step = Callable[[Run], None]


def write(kind: str, name: str = "", *, in_peer: bool = False, **fields: Any) -> Step:
    """Write a configuration entry, by default for the scenario's upstream."""

    def step(run: Run) -> None:
        api, key = run.mesh.peer_api if in_peer else run.mesh.api, name or run.upstream
        before = [entry for entry in api.get(f"/v1/config/{kind}").json() if entry["Name"] == key]
        api.put("/v1/config", {"Kind": kind, "Name": key, **fields})
        if before:
            run.undo.callback(api.put, "/v1/config", before[0])
        else:
            run.undo.callback(api.write, "DELETE", f"/v1/config/{kind}/{key}")

    return step


def put(path: str, body: Any = None, *, undo: str = "", undo_body: Any = None) -> Step:
    """Change something through the API of the cluster that has the scenario's upstream."""

    def step(run: Run) -> None:
        run.api.put(path, body)
        if undo:
            run.undo.callback(run.api.put, undo, undo_body)

    return step


def expect(
    line: str,
    *outcomes: object,
    headers: Mapping[str, str] = {},
    of: Callable[[Reply], object] = Reply.summary,
    calls: int = CALLS,
    caller: str = "",
) -> Step:
    """Wait until a series of requests has exactly these outcomes."""

    def step(run: Run) -> None:
        def observe() -> set[object]:
            replies = (run.request(line, headers, caller) for _ in range(calls))
            return {of(reply) if reply.status == 200 else reply.status for reply in replies}

        wait_until(lambda: observe() == set(outcomes), TIMEOUT_S, explain=lambda: ((line, caller, observe())))

    return step
