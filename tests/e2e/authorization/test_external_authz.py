"""External authorization: one server makes the same decisions through a Lictor sidecar and through Envoy."""

import http.client
import json
import os
import re
import shutil
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import grpc
import pytest
from envoy.service.auth.v3 import external_auth_pb2 as auth

from cli.terminal.input.hcl_entry import hcl_to_dict
from tests.support.apps.threads import QuietHandler, serving_http
from tests.support.envoy.sidecars import ENVOY, LICTOR, TIMEOUT_S, allow, http_call, need_envoy, stand, upstream
from tests.support.nodes.processes import Mesh, cleaned
from tests.support.ports import free_ports
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow

KINDS = (LICTOR, ENVOY)
"""Each kind of proxy serves a service of that name."""
PATIENT = "20s"
RELEASE = threading.Event()
"""Ends the checks that hang."""
ASKED: list[str] = []
GUIDE = Path(__file__).parents[3] / "docs/tasks/authentication.md"
EDITS = {
    "default": {},
    "append": {"append": {"value": True}},
    "replace": {"append": {"value": False}},
    "absent": {"append_action": "ADD_IF_ABSENT"},
    "exists": {"append_action": "OVERWRITE_IF_EXISTS"},
    "always": {"append_action": "OVERWRITE_IF_EXISTS_OR_ADD"},
}
"""The ways in which a gRPC server can add a header, by the path that selects each."""


class Response(NamedTuple):
    status: int
    headers: dict[str, str]
    body: bytes


class App(QuietHandler):
    def end_headers(self) -> None:
        self.send_header("x-old", "app")
        super().end_headers()

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        users = [value for name, value in self.headers.items() if name.lower() in ("x-user", "x_user")]
        seen = {"path": self.path, "users": users, "size": len(body), "key": self.headers.get("x-key")}
        self.answer(200, b"" if self.command == "HEAD" else json.dumps(seen).encode())

    do_POST = do_DELETE = do_HEAD = do_GET


def decide(method: str, path: str, caller: str, key: str | None) -> tuple[int, dict[str, str]]:
    """The policy of both test servers."""
    ASKED.append(path)
    if path == "/hang":
        RELEASE.wait(TIMEOUT_S)
    if path == "/crash":
        return 500, {}
    if path == "/login":
        return 302, {"location": "/sign-in"}
    if (method == "DELETE" or path.startswith("/admin")) and key != "secret":
        return 403, {}
    return 200, {} if path == "/anonymous" else {"x-user": f"{method} by {caller.rpartition('/svc/')[2]}"}


class HttpServer(QuietHandler):
    def do_GET(self) -> None:
        assert self.path.startswith("/check/")
        caller = self.headers.get("x-caller-spiffe-id", "")
        status, headers = decide(self.command, self.path.removeprefix("/check"), caller, self.headers.get("x-key"))
        headers |= {"x-tag": self.headers["x-tag"], "x-envoy-auth-headers-to-remove": "x-key", "content-length": "2"}
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else b"no")

    do_POST = do_DELETE = do_HEAD = do_GET


def check(data: bytes, context: Any) -> bytes:
    attributes = auth.CheckRequest.FromString(data).attributes
    request = attributes.request.http
    status, headers = decide(request.method, request.path, attributes.source.principal, request.headers.get("x-key"))
    if status == 500:
        context.abort(grpc.StatusCode.INTERNAL, "crashed")
    options = [{"header": {"key": name, "value": value}} for name, value in headers.items()]
    if status != 200:
        denied = {"status": {"code": status}, "headers": options, "body": "no"}
        return auth.CheckResponse(status={"code": 7}, denied_response=denied).SerializeToString()
    tag = {"header": {"key": "x-tag", "value": dict(context.invocation_metadata())["x-tag"]}}
    allowed = {"headers": options, "headers_to_remove": ["x-key"], "response_headers_to_add": [tag]}
    if (edit := EDITS.get(request.path[1:])) is not None:
        facts = f"{request.id.isdigit()} {request.headers.get('x-forwarded-proto')}"
        allowed["headers"] = [{"header": {"key": "x-user", "value": facts}, **EDITS["append"]}]
        allowed["response_headers_to_add"] = [
            {"header": {"key": name, "value": "authz"}, **edit} for name in ("x-old", "x-new")
        ]
    return auth.CheckResponse(ok_response=allowed).SerializeToString()


@contextmanager
def serving_grpc() -> Iterator[int]:
    RELEASE.clear()
    methods = {"Check": grpc.unary_unary_rpc_method_handler(check)}
    handler = grpc.method_handlers_generic_handler("envoy.service.auth.v3.Authorization", methods)
    with ThreadPoolExecutor(32) as threads:
        server = grpc.server(threads, [handler])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            yield port
        finally:
            RELEASE.set()
            server.stop(None).wait()


def fetch(address: str, method: str, path: str, headers: Any = (), body: bytes | None = None) -> Response:
    with closing(http.client.HTTPConnection(address, timeout=TIMEOUT_S)) as connection:
        connection.request(method, path, body, dict(headers))
        response = connection.getresponse()
        received = {name.lower(): ",".join(response.headers.get_all(name, ())) for name in response.headers}
        return Response(response.status, received, response.read())


class Site(NamedTuple):
    mesh: Mesh
    ports: dict[str, int]
    """Of the authorization servers, by protocol."""

    def call(self, kind: str, method: str, path: str, headers: Any = (), body: bytes | None = None) -> Response:
        address = upstream(self.mesh, "shop-1", kind)
        return fetch(address, method, path, headers, body)

    def configure(self, kind: str, config: dict[str, Any] | None) -> None:
        extensions = [{"Name": "builtin/ext-authz", "Arguments": {"Config": config}}] if config else []
        entry = {"Kind": "service-defaults", "Name": kind, "Protocol": "http", "EnvoyExtensions": extensions}
        self.mesh.api().put("/v1/config", entry)

    def protect(self, kind: str, protocol: str, target: dict[str, Any]) -> None:
        """Configure a test server, and wait until the proxy asks it."""
        tag = [{"Key": "x-tag", "Value": f"{os.urandom(4).hex()}%"}]
        http_service = {
            "Target": target,
            "PathPrefix": "/check",
            "AuthorizationRequest": {
                "AllowedHeaders": [{"Prefix": "X-K"}, {"Contains": "caller"}],
                "HeadersToAdd": tag,
            },
            "AuthorizationResponse": {
                "AllowedUpstreamHeaders": [{"Exact": "X-User"}],
                "AllowedClientHeadersOnSuccess": [{"Exact": "x-tag"}],
            },
        }
        servers = {"http": http_service, "grpc": {"Target": target, "InitialMetadata": tag}}
        self.configure(kind, {f"{protocol}_service": servers[protocol], "StatusOnError": 424})
        wait_until(lambda: self.call(kind, "GET", "/").headers.get("x-tag") == tag[0]["Value"], TIMEOUT_S)

    def why(self, kind: str) -> dict[str, Any]:
        return self.mesh.api().get("/v1/mesh/why", {"source": "shop", "destination": kind}).json()


@pytest.fixture(scope="module")
def site(cluster: Mesh) -> Iterator[Site]:
    need_envoy()
    with (
        serving_http(App) as app,
        serving_http(HttpServer) as http_port,
        serving_grpc() as grpc_port,
        cleaned(cluster),
    ):
        site = Site(cluster, {"http": http_port, "grpc": grpc_port})
        for protocol, port in site.ports.items():
            cluster.api().put(
                "/v1/config", {"Kind": "service-defaults", "Name": f"{protocol}-authz", "Protocol": protocol}
            )
            stand(cluster, LICTOR, f"{protocol}-authz", port)
            allow(cluster, "*", f"{protocol}-authz")
        for kind in KINDS:
            site.configure(kind, None)
            denial = {"Action": "deny", "HTTP": {"PathExact": "/private"}}
            allow(cluster, "shop", kind, denial, {"Action": "allow", "HTTP": {"PathPrefix": "/"}})
            stand(cluster, kind, kind, app)
        stand(cluster, LICTOR, "shop", 0, "-upstreams", ",".join(KINDS))
        yield site


@pytest.mark.parametrize("place", ["Service", "URI"])
@pytest.mark.parametrize("protocol", ["http", "grpc"])
@pytest.mark.parametrize("kind", KINDS)
def test_the_server_decides(site: Site, kind: str, protocol: str, place: str) -> None:
    targets = {"Service": {"Name": f"{protocol}-authz"}, "URI": f"localhost:{site.ports[protocol]}"}
    site.protect(kind, protocol, {place: targets[place], "Timeout": PATIENT})

    forged = {"x-user": "root", "x-key": "secret", "x-caller-spiffe-id": "spiffe://a/svc/root"}
    seen = json.loads(site.call(kind, "POST", "/a/..//admin?b=c", forged, b"x" * 300_000).body)
    assert seen == {"path": "/admin?b=c", "users": ["POST by shop"], "size": 300_000, "key": None}
    if protocol == "http":
        assert json.loads(site.call(kind, "GET", "/anonymous", {"x-user": "a", "x_user": "b"}).body)["users"] == []
    denied = site.call(kind, "DELETE", "/orders")
    assert (denied.status, denied.body) == (403, b"no")
    assert site.call(kind, "GET", "/login").headers["location"] == "/sign-in"
    assert site.call(kind, "HEAD", "/").status == 200
    assert site.call(kind, "POST", "/orders", {"x-http-method-override": "DELETE"}).status == 400
    expected = {"//admin": 403, "/a/../admin": 403, "/%61dmin": 403, "/%2Fadmin": 400, "/crash": 424, "/private": 403}
    assert {path: site.call(kind, "GET", path).status for path in expected} == expected
    assert "/private" not in ASKED, "intentions come first"


@pytest.mark.parametrize("protocol", ["http", "grpc"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_hung_server_fails_closed(site: Site, kind: str, protocol: str) -> None:
    site.protect(kind, protocol, {"URI": f"127.0.0.1:{site.ports[protocol]}", "Timeout": "300ms"})
    assert site.call(kind, "GET", "/hang").status == 424


@pytest.mark.parametrize("kind", KINDS)
def test_a_grpc_server_chooses_how_headers_combine(site: Site, kind: str) -> None:
    site.protect(kind, "grpc", {"URI": f"127.0.0.1:{site.ports['grpc']}", "Timeout": PATIENT})
    responses = {edit: site.call(kind, "GET", f"/{edit}", {"x-user": "caller"}) for edit in EDITS}
    assert json.loads(responses["default"].body)["users"] == ["caller,True https"]
    assert {edit: (item.headers["x-old"], item.headers.get("x-new")) for edit, item in responses.items()} == {
        "default": ("app,authz", "authz"),
        "append": ("app,authz", "authz"),
        "replace": ("authz", "authz"),
        "absent": ("app", "authz"),
        "exists": ("authz", None),
        "always": ("authz", "authz"),
    }


@pytest.mark.parametrize("kind", KINDS)
def test_why_names_a_missing_server(site: Site, kind: str) -> None:
    site.configure(kind, {"GrpcService": {"Target": {"Service": {"Name": "nobody"}}}, "StatusOnError": 412})
    wait_until(lambda: site.call(kind, "GET", "/").status == 412, TIMEOUT_S)
    named = f"external authorization by nobody (EnvoyExtensions in service-defaults {kind}) is failing"
    wait_until(lambda: named in site.why(kind)["Text"], TIMEOUT_S, explain=lambda: site.why(kind))
    site.configure(kind, None)
    wait_until(lambda: site.call(kind, "DELETE", "/").status == 200, TIMEOUT_S)


@pytest.mark.parametrize("kind", KINDS)
def test_why_names_a_local_server_that_is_down(site: Site, kind: str) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    site.configure(kind, {"HttpService": {"Target": {"URI": address}}})

    def is_named() -> bool:
        statuses = {site.call(kind, "GET", "/").status for _ in range(10)}
        answer = site.why(kind)
        return statuses == {403} and answer["Status"] != 0 and f"authorization by {address}" in answer["Text"]

    wait_until(is_named, 3 * TIMEOUT_S, explain=lambda: site.why(kind))


@pytest.mark.parametrize("kind", KINDS)
def test_a_plaintext_caller_is_authorized_without_an_identity(site: Site, kind: str) -> None:
    name = f"open-{kind}"
    public, mesh_port = free_ports(2)
    api = site.mesh.api()
    app = api.get(f"/v1/agent/service/{kind}-1").json()["Port"]
    site.protect(kind, "http", {"URI": f"127.0.0.1:{site.ports['http']}", "Timeout": PATIENT})
    api.put("/v1/config", {"Kind": "mesh", "AllowEnablingPermissiveMutualTLS": True})
    defaults = api.get(f"/v1/config/service-defaults/{kind}").json()
    api.put("/v1/config", defaults | {"Name": name, "MutualTLSMode": "permissive"})
    sidecar = {"Port": mesh_port, "Proxy": {"LocalServicePort": app, "Config": {"protocol": "tcp"}}}
    api.put("/v1/agent/service/register", {"Name": name, "Port": public, "Connect": {"SidecarService": sidecar}})
    (site.mesh.directory / name).mkdir()
    site.mesh.sidecar(name, 0, ["envoy" if kind == ENVOY else "proxy", "-sidecar-for", name], {})
    address = f"127.0.0.1:{public}"
    wait_until(lambda: http_call(address, "GET", "/")[0] == 200, TIMEOUT_S)
    assert fetch(address, "DELETE", "/").status == 403
    forged = {"x-caller-spiffe-id": "spiffe://a/svc/root"}
    assert json.loads(fetch(address, "GET", "/", forged).body)["users"] == ["GET by"]


def recipe(language: str) -> str:
    """Return a code block from the guide's section on OPA."""
    section = GUIDE.read_text().partition("### Open Policy Agent")[2]
    return re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL)[0]


@contextmanager
def asking_opa(site: Site, kind: str, policy: str, command: str) -> Iterator[None]:
    """Run OPA on a free port, and protect a service with the guide's entry."""
    program = os.environ.get("OPA_PROGRAM") or shutil.which("opa")
    if not program:
        pytest.skip("opa is not installed")
    address = f"127.0.0.1:{free_ports(1)[0]}"
    config = hcl_to_dict(recipe("hcl"))["EnvoyExtensions"][0]["Arguments"]["Config"]
    _, *arguments = command.replace(config["HttpService"]["Target"]["URI"], address).split()
    config["HttpService"]["Target"] = {"URI": address, "Timeout": PATIENT}
    site.configure(kind, config)
    wait_until(lambda: site.call(kind, "GET", "/").status == 403, TIMEOUT_S)
    (site.mesh.directory / "policy.rego").write_text(policy)
    quiet = "--skip-version-check", "--log-level=error"
    with subprocess.Popen([program, *arguments, *quiet], cwd=site.mesh.directory) as opa:
        try:
            wait_until(lambda: site.call(kind, "GET", "/").status != 403, TIMEOUT_S)
            yield
        finally:
            opa.kill()


@pytest.mark.external
@pytest.mark.parametrize("kind", KINDS)
def test_opa_decides(site: Site, kind: str) -> None:
    policy = recipe("rego") + 'allow if input.headers.Authorization == ["Bearer admin"]'
    admin = {"authorization": "Bearer admin"}
    with asking_opa(site, kind, policy, recipe("sh").splitlines()[0]):
        assert site.call(kind, "GET", "/users").status == 401
        assert json.loads(site.call(kind, "GET", "/orders/1").body)["path"] == "/orders/1"
        assert site.call(kind, "POST", "/orders/1").status == 401
        assert site.call(kind, "GET", "/orders/../users").status == 401
        assert site.call(kind, "POST", "/users", admin).status == 200
        for method in ("HEAD", "PUT", "PATCH", "DELETE"):
            assert 400 <= site.call(kind, method, "/users", admin).status < 500, "as the guide says"
    assert site.call(kind, "GET", "/orders/1").status == 403


@pytest.mark.external
def test_opas_data_api_alone_allows_what_its_policy_denies(site: Site) -> None:
    command = recipe("sh").splitlines()[0].replace("--authorization=basic", "")
    with asking_opa(site, LICTOR, "package requests\nallow := false", command):
        assert site.call(LICTOR, "GET", "/allow").status == 200
