"""Envoy and a Lictor sidecar enforce permissions identically: both receive the same requests.

The tests also run the Envoy in ``ENVOY_LOWEST_PROGRAM``, where `.ci/full` installs the oldest supported version. A
third Envoy uses the first release's bootstrap, which makes it reject some permissions.
"""

from __future__ import annotations

import base64
import contextlib
import json
import os
import socket
import socketserver
import ssl
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from cli.api.client import Api
from cli.commands.connect.envoy import find_binary
from node.waiting import wait_until
from raftstate.model.values.caller_name import caller_name
from tests.support.apps.threads import serving
from tests.support.envoy.sidecars import need_envoy
from tests.support.nodes.dev_agent import LICTOR, dev_agent, running, typed
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S
from tests.support.trust.provider import Signer

pytestmark = pytest.mark.slow

Headers = Sequence[tuple[str, str]]
Request = tuple[str, str, Headers]

KEYS = "/api/v1/teams/1/users/2/keys"
"""A path as long as those of many APIs."""
ALL = {"Action": "allow", "HTTP": {"PathPrefix": "/"}}


def rules(action: str, **http: Any) -> list[dict[str, Any]]:
    """Return a list of permissions that depends on one condition."""
    return [{"Action": action, "HTTP": http}, *([ALL] if action == "deny" else [])]


def header(kind: str, value: str | bool, *, invert: bool) -> dict[str, Any]:
    return {"Header": [{"Name": "x-role", kind: value, "Invert": invert}]}


BY_PATH = [
    rules(action, **http)
    for action in ("allow", "deny")
    for http in (
        {"PathExact": "/v1/read"},
        {"PathPrefix": "/v1"},
        {"PathPrefix": KEYS},
        {"PathRegex": "/v[0-9]/.*"},
        {"PathPrefix": "/", "Methods": ["GET", "POST"]},
    )
]
BY_HEADER = [
    rules(action, **header(kind, value, invert=invert))
    for action in ("allow", "deny")
    for invert in (False, True)
    for kind, value in (
        ("Present", True),
        ("Exact", "user"),
        ("Exact", "u" * 60),
        ("Prefix", "user"),
        ("Suffix", "user"),
        ("Contains", "user"),
        ("Regex", "us.*"),
    )
]

SAME_PATHS: list[Request] = [
    *(("GET", path, ()) for path in ("/", "/v1", "/v1/read", "/v1/read?a=/x", "/v2/x", "/V1/read", "/administrator")),
    *(("GET", path, ()) for path in ("/x/../v1/read", "//v1//read", "/v1/./read", KEYS, f"{KEYS}/1", f"{KEYS[:-1]}")),
    *((method, "/v1/read", ()) for method in ("POST", "DELETE", "PUT")),
]
STRICTER_PATHS: list[Request] = [
    ("GET", path, ())
    for path in (
        "/v1/read;a=1", "/v1;a/read", "/;/v1/read", "/v1/a%20b", "/v1%2fread", "/%76%31/read", "/v1/%2e%2e/v1/read",
        "/x%C0%AFv1/read", "/v1/%E9", "/v1/read%00", "/v1%252fread", "/v1/%zz", "/v1%5cread",
    )
]  # fmt: skip
REWRITTEN = {"/../v1/read": "/v1/read", "/x/..;a/v1/read": "/v1/read", "/v1\\read": "/v1/read", "/..": "/"}
"""What a Lictor sidecar refuses as a path, and an Envoy puts right before it decides and passes it on."""
STRICTER_PATHS += [("GET", path, ()) for path in REWRITTEN]


def roles(*values: str) -> Request:
    return "GET", "/", [("x-role", value) for value in values]


SAME_HEADERS = [
    roles(), roles("user"), roles("admin"), roles("user", "admin"), roles("admin", "user"), roles("xuserx"),
    roles("USER"), roles("useful", "evil"), roles("u" * 60), roles("u" * 60, "x"),
]  # fmt: skip
STRICTER_HEADERS = [
    roles("user", "user"), roles("user,admin"), roles("admin, user"), roles("user,user"), roles("evil,x", "useful,x"),
    roles("", "user"), roles("useful", "evil" * 4000), roles("xuser\xe9"),
    ("GET", "/", [("x-role", "user"), ("x_role", "admin")]),
]  # fmt: skip


SIGNER = Signer()
ISSUED: dict[str, Any] = {"iss": "login", "aud": "site", "roles": ["dev", "ops"], "scope": "read write", "level": 3}


def asked(path: str, value: str, **more: Any) -> dict[str, Any]:
    """Return what asks for a token with such a claim."""
    return {"Providers": [{"Name": "login", "VerifyClaims": [{"Path": [path], "Value": value}]}], **more}


PUBLIC = {"Action": "allow", "HTTP": {"PathPrefix": "/v1/read"}}
BY_TOKEN = [
    [{**ALL, "JWT": {"Providers": [{"Name": "login"}]}}],
    [{**ALL, "HTTP": {"PathExact": "/v1"}, "JWT": {"Providers": [{"Name": "login"}]}}, ALL],
    *([PUBLIC, {**ALL, "JWT": asked(*claim)}] for claim in (("roles", "ops"), ("roles", "o"), ("scope", "write"))),
    *([{**ALL, "JWT": asked(*claim)}] for claim in (("level", "3"), ("level", "4"), ("aud", "site"), ("x", ""))),
    [{**ALL, "JWT": asked("roles", "ops", AllowMissing=True)}],
    [{**ALL, "JWT": {"Providers": [{"Name": "other"}, {"Name": "login"}]}}],
]
TOKENS = [
    "", "x", SIGNER.token(**ISSUED), SIGNER.token(**ISSUED | {"roles": "ops", "level": 4}),
    SIGNER.token(**ISSUED, exp=1), SIGNER.token(**ISSUED | {"aud": "else"}), SIGNER.token(**ISSUED | {"iss": "else"}),
    Signer().token(**ISSUED),
]  # fmt: skip
WITH_TOKENS: list[Request] = [
    ("GET", path, [("authorization", f"Bearer {token}")] if token else ())
    for path in ("/v1", "/v1/read")
    for token in TOKENS
]


class App(socketserver.StreamRequestHandler):
    """Answers each request with 200."""

    def handle(self) -> None:
        while self.rfile.readline().strip():
            while self.rfile.readline().strip():
                pass
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")


class Caller:
    """A client with the certificate of a service, at one sidecar."""

    def __init__(self, tls: ssl.SSLContext, port: int, service: str) -> None:
        self._tls, self._port, self._name = tls, port, caller_name(service, "other")
        self._stream: ssl.SSLSocket | None = None

    def admitted(self, request: Request) -> bool:
        """Send a request, and return whether it reached the app."""
        return self.status(request) == 200

    def connect(self) -> ssl.SSLSocket:
        raw = socket.create_connection(("127.0.0.1", self._port), PATIENCE_S)
        return self._tls.wrap_socket(raw, server_hostname=self._name)

    def status(self, request: Request) -> int:
        """Send a request, and return the response's status; 0 if there is none."""
        method, target, fields = request
        lines = [f"{method} {target} HTTP/1.1", "host: site", *(f"{name}: {value}" for name, value in fields)]
        for _ in range(2):  # the connection of the last request may be ending
            try:
                if self._stream is None:
                    self._stream = self.connect()
                self._stream.sendall("\r\n".join([*lines, "", ""]).encode("latin-1"))
                if status := self._status(self._stream, head=method == "HEAD"):
                    return status
            except OSError:
                pass
            self.close()
        return 0

    def _status(self, stream: ssl.SSLSocket, *, head: bool) -> int:
        """Return an answer's status, 0 when the connection ends before one."""
        with stream.makefile("rb") as answer:
            start = answer.readline().split()
            fields = {}
            while line := answer.readline().strip().lower():
                name, _, value = line.partition(b":")
                fields[name] = value.strip()
            answer.read(0 if head else int(fields.get(b"content-length", b"0")))
        if fields.get(b"connection") == b"close" or b"content-length" not in fields:
            self.close()
        return int(start[1]) if start else 0

    def close(self) -> None:
        if self._stream is not None:
            self._stream.close()
        self._stream = None


class Sidecars:
    """A Lictor sidecar and Envoys in front of one app."""

    def __init__(self, api: Api, home: Path, ports: dict[str, int]) -> None:
        self._api, self._home, self._ports = api, home, ports

    def callers(self, service: str) -> dict[str, Caller]:
        leaf = self._api.get(f"/v1/agent/connect/ca/leaf/{service}").json()
        file = self._home / f"{service}.pem"
        file.write_text(leaf["CertPEM"] + leaf["PrivateKeyPEM"])
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
        tls.load_cert_chain(file)
        return {kind: Caller(tls, port, service) for kind, port in self._ports.items()}

    def compare(self, permissions: list[Any], same: Sequence[Request], stricter: Sequence[Request]) -> list[Any]:
        """Return what an Envoy and the Lictor sidecar decide differently, though they should not."""
        self._permit([[ALL] for _ in permissions], "/before")  # what a refused configuration would leave in force
        self._permit(permissions, "/after")
        wrong = []
        for number, rows in enumerate(permissions):
            callers = self.callers(f"caller-{number}")
            lictor = callers.pop(LICTOR_SIDECAR)
            for request in (*same, *stricter):
                method, target, fields = request
                wanted = lictor.admitted((method, REWRITTEN.get(target, target), fields))
                for kind, envoy in callers.items():
                    found = envoy.admitted(request)
                    if found < wanted and request in same and kind != OUTDATED:  # a filter may be on its way
                        found = wait_until(lambda: envoy.admitted(request), PATIENCE_S)  # noqa: B023 - called here
                    if found > wanted or (request in same and found < wanted and kind != OUTDATED):
                        wrong.append((kind, found, rows[0], request))
            for one in (lictor, *callers.values()):
                one.close()
        self._api.write("DELETE", "/v1/config/service-intentions/site")
        return wrong

    def put(self, entry: dict[str, Any]) -> None:
        """Write a configuration entry."""
        self._api.put("/v1/config", entry)

    def _permit(self, permissions: list[Any], mark: str) -> None:
        """Give each caller its permissions, and await that all sidecars have them; another one may ask for anything
        but the mark."""
        sources = [{"Name": f"caller-{n}", "Permissions": rows} for n, rows in enumerate(permissions)]
        sources.append({"Name": "last", "Permissions": rules("deny", PathPrefix=mark)})
        self._api.put("/v1/config", {"Kind": "service-intentions", "Name": "site", "Sources": sources})
        asks: list[Request] = [("GET", path, ()) for path in (mark, "/")]
        for kind, last in self.callers("last").items():
            assert wait_until(lambda one=last: [one.admitted(ask) for ask in asks] == [False, True], PATIENCE_S), kind
            last.close()


LICTOR_SIDECAR, OUTDATED = "lictor", "outdated"


FLAGS = ("--use-dynamic-base-id", "--drain-time-s", "1", "--concurrency", "1", "--log-level", "error")


def outdated_bootstrap(agent: str, instance: str, home: Path) -> str:
    """Return the file of a bootstrap with which Envoy takes expressions of up to 100 instructions."""
    flags = ("-sidecar-for", instance, "-bootstrap", "-admin-bind", f"127.0.0.1:{free_ports(1)[0]}")
    made = json.loads(typed(agent, LICTOR, "connect", "envoy", *flags))
    del made["layered_runtime"]
    file = home / "bootstrap.json"
    file.write_text(json.dumps(made))
    return str(file)


@pytest.fixture(scope="module")
def sidecars(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sidecars]:
    need_envoy()
    home = tmp_path_factory.mktemp("permissions")
    programs = {"installed": find_binary(""), OUTDATED: find_binary("")}
    if lowest := os.environ.get("ENVOY_LOWEST_PROGRAM", ""):
        programs["lowest"] = lowest
    server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), App)
    server.daemon_threads = True
    with contextlib.ExitStack() as stack:
        app = stack.enter_context(serving(server))
        agent = stack.enter_context(dev_agent(home))
        api = Api(agent)
        api.put("/v1/config", {"Kind": "service-defaults", "Name": "site", "Protocol": "http"})
        ports = dict(zip([LICTOR_SIDECAR, *programs], free_ports(1 + len(programs)), strict=True))
        for kind, port in ports.items():
            row = {"Name": "site", "ID": f"site-{kind}", "Port": app, "Connect": {"SidecarService": {"Port": port}}}
            api.put("/v1/agent/service/register", row)
            command = [*LICTOR, "connect", "proxy", "-http-addr", agent, "-sidecar-for", f"site-{kind}"]
            if kind == OUTDATED:
                command = [programs[kind], "-c", outdated_bootstrap(agent, f"site-{kind}", home), *FLAGS]
            elif kind in programs:
                command += ["-envoy-binary", programs[kind]]
                command[command.index("proxy")] = "envoy"
            stack.enter_context(running(*command, log=home / f"{kind}.out"))
        yield Sidecars(api, home, ports)


def test_permissions_match_by_path_and_method(sidecars: Sidecars) -> None:
    wrong = sidecars.compare(BY_PATH, SAME_PATHS, STRICTER_PATHS)
    assert not wrong, json.dumps(wrong, indent=1)


def test_permissions_match_by_header(sidecars: Sidecars) -> None:
    wrong = sidecars.compare(BY_HEADER, SAME_HEADERS, STRICTER_HEADERS)
    assert not wrong, json.dumps(wrong, indent=1)


def test_a_provider_without_keys_accepts_no_jwt(sidecars: Sidecars, tmp_path: Path) -> None:
    """Not even where a request without a JWT is allowed."""
    (keys := tmp_path / "keys.json").write_text('{"keys": []}')
    sidecars.put({"Kind": "jwt-provider", "Name": "emptied", "JSONWebKeySet": {"Local": {"Filename": str(keys)}}})
    needed = [{"Providers": [{"Name": "emptied"}], "AllowMissing": missing} for missing in (False, True)]
    wrong = sidecars.compare([[{**ALL, "JWT": jwt}] for jwt in needed], WITH_TOKENS, [])
    assert not wrong, json.dumps(wrong, indent=1)


@pytest.fixture
def providers(sidecars: Sidecars) -> None:
    keys = base64.b64encode(json.dumps({"keys": [SIGNER.jwk()]}).encode()).decode()
    for name in ("login", "other"):
        entry = {"Kind": "jwt-provider", "Name": name, "Issuer": name, "Audiences": ["site"]}
        sidecars.put({**entry, "JSONWebKeySet": {"Local": {"JWKS": keys}}})


@pytest.mark.usefixtures("providers")
def test_a_jwt_is_needed_if_any_interpretation_matches_its_permission(sidecars: Sidecars) -> None:
    matches: list[dict[str, Any]] = [
        {"PathPrefix": "/v1"},
        {"PathExact": "/v1/read"},
        {"PathRegex": "/v1/[a-z]+"},
        {"PathExact": "/v1/read", "Methods": ["GET"]},
        header("Exact", "admin", invert=False),
        header("Exact", "user", invert=True),
    ]
    permissions = [[{**ALL, "HTTP": http, "JWT": {"Providers": [{"Name": "login"}]}}, ALL] for http in matches]
    ambiguous: list[Request] = [*STRICTER_PATHS, ("GET", "/;a/v1/read", ()), ("HEAD", "/v1/read;a", ())]
    ambiguous += [
        ("POST", "/v1/read;a", [("x-http-method-override", "GET")]),
        roles("user", "admin"),
        *STRICTER_HEADERS,
    ]
    wrong = sidecars.compare(permissions, [roles("user")], ambiguous)
    assert not wrong, json.dumps(wrong, indent=1)


@pytest.mark.usefixtures("providers")
def test_permissions_match_by_jwt(sidecars: Sidecars) -> None:
    wrong = sidecars.compare(BY_TOKEN, WITH_TOKENS, [])
    assert not wrong, json.dumps(wrong, indent=1)
