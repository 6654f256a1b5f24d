"""Envoy and a Lictor sidecar enforce permissions identically: both receive the same requests.

The tests also run the Envoy in ``ENVOY_LOWEST_PROGRAM``, where `.ci/full` installs the oldest supported version. A
third Envoy uses the first release's bootstrap, which makes it reject some permissions.
"""

import base64
import contextlib
import json
import os
import socketserver
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cli.api.client import Api
from cli.commands.connect.envoy import find_binary
from tests.support.apps.threads import serving
from tests.support.envoy.permissions import (
    ALL,
    ISSUED,
    LICTOR_SIDECAR,
    OUTDATED,
    REWRITTEN,
    SIGNER,
    App,
    Request,
    Sidecars,
    rules,
)
from tests.support.envoy.sidecars import need_envoy
from tests.support.nodes.dev_agent import LICTOR, dev_agent, running, typed
from tests.support.ports import free_ports
from tests.support.trust.provider import Signer

pytestmark = pytest.mark.slow


KEYS = "/api/v1/teams/1/users/2/keys"
"""A path as long as those of many APIs."""


def header(kind: str, value: str | bool, *, invert: bool) -> dict[str, Any]:
    return {"Header": [{"Name": "x-role", kind: value, "Invert": invert}]}


BY_PATH = [
    rules(action, **http)
    for action in ("allow", "deny")
    for http in (
        {"PathExact": "/v1/read"},
        {"PathPrefix": "/v1"},
        {"PathPrefix": "/v1/"},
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
    *(("GET", path, ()) for path in ("/v1/read/", "/v1/Read.json", "/v1/read.a.b", "/v1.js", "/v1/reads")),
    *((method, "/v1/read", ()) for method in ("POST", "DELETE", "PUT", "HEAD")),
]
STRICTER_PATHS: list[Request] = [
    ("GET", path, ())
    for path in (
        "/v1/read;a=1", "/v1;a/read", "/;/v1/read", "/v1/a%20b", "/v1%2fread", "/%76%31/read", "/v1/%2e%2e/v1/read",
        "/x%C0%AFv1/read", "/v1/%E9", "/v1/read%00", "/v1%252fread", "/v1/%zz", "/v1%5cread",
        "/V1/%72ead", "/v1/read.json//", "/v1.js//", "/v1/read.js%6Fn", "/V1//read",
    )
]  # fmt: skip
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


@pytest.mark.parametrize("protocol", ["websocket", "tcp"])
def test_a_denied_request_cannot_follow_an_upgrade_that_the_app_refuses(sidecars: Sidecars, protocol: str) -> None:
    sidecars.permit([rules("deny", PathPrefix="/admin")], f"/{protocol}")  # a mark that no other test waits for
    upgrade = f"GET / HTTP/1.1\r\nhost: site\r\nconnection: upgrade\r\nupgrade: {protocol}\r\n\r\n"
    for kind, caller in sidecars.callers("caller-0").items():
        with caller.connect() as stream, contextlib.suppress(OSError):
            stream.sendall(f"{upgrade}GET /admin/{kind} HTTP/1.1\r\nhost: site\r\nconnection: close\r\n\r\n".encode())
            stream.recv(1)
        assert caller.admitted(("GET", "/", ()))
        caller.close()
    assert not [line for line in App.request_lines if b"/admin/" in line]
