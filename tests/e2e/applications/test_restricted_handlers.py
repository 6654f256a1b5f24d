"""No spelling of a request reaches a restricted handler, behind either proxy or a gateway.

The rules and the spellings are generated. What counts is the application's own record of its handlers.
"""

import base64
import http.client
import json
import os
import random
import ssl
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing
from itertools import count, cycle
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from cli.api.client import Api
from raftstate.model.values.caller_name import caller_name
from tests.e2e.applications.support_apps import running_app
from tests.support.envoy.sidecars import need_envoy, tls_from
from tests.support.nodes.dev_agent import LICTOR, dev_agent, running
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until
from tests.support.trust.provider import Signer

pytestmark = [pytest.mark.slow, pytest.mark.external]

SEED = int(os.environ.get("SEED", "0"))
SPELLINGS = 25
"""How many mixed spellings of each path are tried, besides the plain ones."""
PROXIES = ("proxy", "envoy")
GATEWAY = "gateway"
SIGNER = Signer()
JWT = {"Providers": [{"Name": "login"}]}

APPS = {
    "express": {"case", "slash", "head"},
    "rest_framework": {"suffix", "head"},
    "flask": {"head"},
    "nginx": {"head"},
    "rails": {"slash", "suffix", "head"},
    "tomcat": {"head"},
}
"""With the spellings by which each reaches the handler of ``GET /users/export``."""
PLAIN_SPELLINGS = {
    "case": ("GET", "/users/Export"),
    "slash": ("GET", "/users/export/"),
    "suffix": ("GET", "/users/export.json"),
    "head": ("HEAD", "/users/export"),
}
PATHS = {
    "export": ["/users/export"],
    "admin": ["/admin", "/admin/keys"],
    "invoice": ["/orders/7/invoice"],
    "report": ["/report"],
}
"""By handler."""
CONDITIONS = [
    ("export", "exact", "/users/export"),
    ("export", "exact", "/users/export/"),
    ("export", "prefix", "/users/export"),
    ("export", "regex", "^/users/(export|import)$"),
    ("admin", "prefix", "/admin/"),
    ("admin", "regex", "/admin/.*"),
    ("admin", "regex", "/admin(/.*)?"),
    ("invoice", "regex", "/orders/[0-9]+/invoice/"),
    ("invoice", "regex", "/[a-z]+/[^/.]+/invoice"),
    ("report", "exact", "/report"),
]
"""The ways in which an operator may restrict each handler."""
FILTERS = {
    "jwt": {"JWT": JWT},
    "auth": {"ForwardAuth": {"Service": "api-proxy", "Path": "/nobody"}},
    "addresses": {"ClientAddresses": {"Allow": ["192.0.2.0/24"]}},
    "closed": {},
}


class Restriction(NamedTuple):
    """A rule for one handler, before one for everything else. Its name is that of a caller, and of a host."""

    name: str
    handler: str
    kind: str
    path: str
    method: str
    how: str
    """A key of `FILTERS`. Between services, all but ``jwt`` are denials."""
    other_methods: list[str]

    def source(self) -> dict[str, Any]:
        match = {f"Path{self.kind.title()}": self.path, "Methods": self.method.split()}
        action = {"Action": "allow", "JWT": JWT} if self.how == "jwt" else {"Action": "deny"}
        rest = {"Action": "allow", "HTTP": {"PathPrefix": "/", "Methods": self.other_methods}}
        return {"Name": self.name, "Permissions": [{**action, "HTTP": match}, rest]}

    def route(self) -> dict[str, Any]:
        def match(kind: str, path: str, method: str) -> dict[str, Any]:
            return {"Path": {"Match": kind, "Value": path}, "Method": method}

        services = [{"Name": "api-proxy"}]
        restricted = {
            "Matches": [match(self.kind, self.path, self.method)],
            "Filters": FILTERS[self.how],
            "Services": [] if self.how == "closed" else services,
        }
        rest = {"Matches": [match("prefix", "/", name) for name in self.other_methods or [""]], "Services": services}
        fields = {"Parents": [{"Name": "edge"}], "Hostnames": [self.name], "Rules": [restricted, rest]}
        return {"Kind": "http-route", "Name": self.name, **fields}


def restrictions() -> Iterator[Restriction]:
    chance = random.Random(SEED)
    names = (f"caller-{number}" for number in count())
    others = cycle(["auth", "addresses", "closed"])
    for condition in CONDITIONS:
        methods = chance.sample(["GET", ""], 2)
        for method, how in zip(methods, ("jwt", next(others)), strict=True):
            yield Restriction(next(names), *condition, method, how, chance.choice([[], ["GET", "HEAD"]]))


RESTRICTIONS = list(restrictions())


def spellings(handler: str) -> Iterator[tuple[str, str]]:
    """Yield methods and targets that may reach a handler."""
    chance = random.Random(f"{SEED} {handler}")

    def respelled(character: str) -> str:
        if character == "/":
            return chance.choices(["/", "//", "/./", "/x/../", "/;a/"], [20, 1, 1, 1, 1])[0]
        return chance.choices([character, character.upper(), f"%{ord(character):02x}"], [40, 2, 1])[0]

    endings = [
        "",
        "",
        "/",
        "/",
        ".json",
        ".json",
        ".json/",
        ".JSON",
        "%2Ejson",
        ".json;a",
        ";a=1",
        "//",
        "/.",
        "?a.b",
    ]
    for path in PATHS[handler]:
        yield from (("GET", path + ending) for ending in ("", "/", ".json", ".json/"))
        yield from (("GET", path.title()), ("GET", path.upper() + "/"), ("HEAD", path), ("HEAD", path + "/"))
        for _ in range(SPELLINGS):
            yield chance.choice(["GET", "GET", "HEAD"]), "".join(map(respelled, path)) + chance.choice(endings)


class Client(http.client.HTTPConnection):
    """A client of the app or the gateway, or with ``tls`` of a sidecar."""

    def __init__(self, port: int, name: str, tls: ssl.SSLContext | None = None) -> None:
        super().__init__("127.0.0.1", port, timeout=PATIENCE_S)
        self._name = name
        self._tls = tls

    def connect(self) -> None:
        super().connect()
        if self._tls is not None:
            self.sock = self._tls.wrap_socket(self.sock, server_hostname=caller_name(self._name, "other"))

    def status(self, method: str, target: str, call: str = "-", **headers: str) -> int:
        """Return 0 if the connection fails twice."""
        for _ in range(2):
            try:
                self.request(method, target, headers={"host": self._name, "x-call": call, **headers})
                response = self.getresponse()
                response.read()
            except OSError, http.client.HTTPException:
                self.close()
            else:
                return response.status
        return 0


class Site(NamedTuple):
    """Both kinds of sidecar in front of one port, and a gateway."""

    app_port: int
    ports: Mapping[str, int]
    certificates: Mapping[str, ssl.SSLContext]

    def client(self, front: str, name: str) -> closing[Client]:
        return closing(Client(self.ports[front], name, None if front == GATEWAY else self.certificates[name]))


def entries(gateway_port: int) -> Iterator[dict[str, Any]]:
    keys = base64.b64encode(json.dumps({"keys": [SIGNER.jwk()]}).encode()).decode()
    sources = [*(item.source() for item in RESTRICTIONS), {"Name": "edge", "Action": "allow"}]
    yield {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}
    yield {"Kind": "jwt-provider", "Name": "login", "Issuer": "login", "JSONWebKeySet": {"Local": {"JWKS": keys}}}
    yield from ({"Kind": "service-intentions", "Name": f"api-{kind}", "Sources": sources} for kind in PROXIES)
    yield {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "web", "Port": gateway_port}]}
    yield from (item.route() for item in RESTRICTIONS)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    need_envoy()
    home = tmp_path_factory.mktemp("site")
    app_port, *others = free_ports(4)
    ports = dict(zip((*PROXIES, GATEWAY), others, strict=True))
    with ExitStack() as stack:
        agent = stack.enter_context(dev_agent(home))
        api = Api(agent)
        for entry in entries(ports[GATEWAY]):
            api.put("/v1/config", entry)
        commands = {GATEWAY: ["gateway", "edge", "-bind-address", "127.0.0.1"]}
        for kind in PROXIES:
            row = {"Name": f"api-{kind}", "Port": app_port, "Connect": {"SidecarService": {"Port": ports[kind]}}}
            api.put("/v1/agent/service/register", row | {"Check": {"TTL": "1h", "Status": "passing"}})
            commands[kind] = ["connect", kind, "-sidecar-for", f"api-{kind}"]
        for name, command in commands.items():
            stack.enter_context(running(*LICTOR, *command, "-http-addr", agent, log=home / f"{name}.log"))
        yield Site(app_port, ports, {item.name: tls_from(api, home, item.name) for item in RESTRICTIONS})


def handled(record: Path, port: int) -> set[tuple[str, str]]:
    """Return the handlers that have run so far, each with its call."""
    mark = f"mark-{record.stat().st_size}"
    with closing(Client(port, "direct")) as client:
        client.status("GET", "/users/7", mark)
    wait_until(lambda: mark in record.read_text())
    return {(name, call) for name, _, call in (line.partition(" ") for line in record.read_text().splitlines())}


@pytest.mark.parametrize("app", APPS)
def test_no_spelling_reaches_a_restricted_handler(site: Site, app: str, tmp_path: Path) -> None:
    token = f"Bearer {SIGNER.token(iss='login')}"
    calls: dict[str, tuple[str, Restriction, str, str]] = {}
    with running_app(app, site.app_port, tmp_path) as record:
        with closing(Client(site.app_port, "direct")) as direct:
            for name, request in PLAIN_SPELLINGS.items():
                direct.status(*request, name)
        reaching = {call for handler, call in handled(record, site.app_port) if handler == "export"}
        assert reaching == APPS[app], "without a proxy, the app has these aliases"

        expected = set()
        for front in site.ports:
            for rule in RESTRICTIONS:
                with site.client(front, rule.name) as client:
                    control = f"{front}-{rule.name}"
                    wait_until(lambda: client.status("GET", "/users/7", control), equals=200)  # noqa: B023
                    expected.add(("user", control))
                    for method, target in spellings(rule.handler):
                        call = str(len(calls))
                        calls[call] = front, rule, method, target
                        assert client.status(method, target, call), "the proxy answers"
                    for name in APPS[app] if (rule.how, rule.handler) == ("jwt", "export") else ():
                        client.status(*PLAIN_SPELLINGS[name], f"{control}-{name}", authorization=token)
                        expected.add(("export", f"{control}-{name}"))
        ran = handled(record, site.app_port)

    leaks = [calls[call] for handler, call in ran if call in calls and calls[call][1].handler == handler]
    lines = sorted(f"{front}: {method} {target} passes {rule[2:]}" for front, rule, method, target in leaks)
    assert not lines, "\n".join(lines)
    assert expected <= ran, "other handlers run, and a token opens every spelling"
