"""Wherever ``lictor intentions simulate`` passes a change of one leaf of an entry, real calls still succeed."""

import http.client
import json
import socket
import socketserver
import ssl
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from itertools import count

import pytest

from cli.errors import Rejected
from cli.main import main
from raftstate.entries import KINDS
from raftstate.model.proxy.applied_config import APPLIED_PATH
from tests.support.apps.threads import QuietHandler, serving, serving_http
from tests.support.nodes.processes import Mesh, running
from tests.support.ports import free_ports
from tests.support.promises import wait_until
from tests.support.traffic.entry_leaves import dotted, leaves_of
from tests.support.traffic.leaf_changes import PORTS, Entry, Site

pytestmark = pytest.mark.slow

WORK_S = 0.03
"""How long a request with the query ``slow`` takes. That is longer than the shortest timeouts that are tried."""
NEVER_VALID = (
    "SamenessGroup", "Sds", "Services.TLS", "Credential", "ExternalSNI", "Defaults.Name", "Defaults.Peer",
    "CaCertificateProviderInstance", "EnvironmentVariable", "LegacyMeta", "TermsAgreed", "Rules.Services.Filters",
)  # fmt: skip
"""Parts of the paths of the leaves for which every other value may be rejected."""
UPSTREAMS = ("api", "db", "external", "marker")


class App(QuietHandler):
    """Needs the caller's own headers."""

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        time.sleep(WORK_S if self.path.endswith("?slow") else 0)
        self.answer(200 if self.headers.get("x-key") == "secret" else 401, b"ok")

    do_POST = do_GET


class Database(socketserver.BaseRequestHandler):
    """Does not speak HTTP."""

    def handle(self) -> None:
        if self.request.recv(16):
            self.request.sendall(b"+PONG\r\n")


class Calls:
    """Applies entries, and calls through a sidecar and each kind of gateway."""

    def __init__(self, lictor: Mesh, site: Site) -> None:
        self.site = site
        self._lictor = lictor
        self._api = lictor.api()
        self._markers = count()
        self._ports = {name: int(lictor.upstream("web-1", name.upper()).rpartition(":")[2]) for name in UPSTREAMS}
        self._tls = ssl.create_default_context(cadata=site.certificate.certificate)
        self._token = site.signer.token(iss="login", aud="shop", exp=int(time.time()) + 7200)

    def simulate(self, entry: Entry) -> int:
        file = self._lictor.directory / "change.json"
        file.write_text(json.dumps(entry))
        return main(
            ["intentions", "simulate", "-detailed-exitcode", f"-http-addr={self._lictor.hosts[0]}", str(file)]
        )

    def apply(self, entry: Entry) -> None:
        """Write an entry, and wait until all proxies show a later write. Raises Rejected."""
        self._api.put("/v1/config", entry)
        marker = str(next(self._markers))
        route = {"Destination": {"ResponseHeaders": {"Set": {"x-marker": marker}}}}
        intention = {"SourceName": "marker", "DestinationName": "*", "Action": "allow", "Description": marker}
        self._api.put("/v1/config", {"Kind": "service-router", "Name": "marker", "Routes": [route]})
        self._api.put("/v1/connect/intentions/exact?source=marker&destination=*", intention)
        ports = self._ports["marker"], self.site.ports["http"], self.site.ports["ingress"]
        for port in ports:
            wait_until(lambda: self._marker(port) in (marker, None))  # noqa: B023
        for instance in "api-1", "api-2", "db-1":
            wait_until(lambda: marker in self._descriptions(instance))  # noqa: B023

    def _marker(self, port: int) -> str | None:
        """Return None if the call fails, which `failures` reports."""
        response = self._request(port, "/marker", "marker.example")
        return response.getheader("x-marker", "") if response and response.status == 200 else None

    def _descriptions(self, instance: str) -> list[str]:
        return [row.get("Description") for row in self._api.get(f"{APPLIED_PATH}/{instance}").json()["Intentions"]]

    def failures(self) -> list[str]:
        ports = self.site.ports
        responses = {
            "sidecar": self._request(self._ports["api"], "/orders/7?slow"),
            "sidecar, default route": self._request(self._ports["api"], "/pay", body=b"x" * 2000),
            "egress": self._request(self._ports["external"], "/"),
            "gateway": self._request(ports["http"], "/orders/7?slow"),
            "gateway, no protocol": self._request(ports["http"], "/plain"),
            "gateway, JWT": self._request(ports["http"], "/me", token=self._token),
            "gateway, inline certificate": self._request(ports["https"], "/orders/7", tls=self._tls),
            "gateway, certificate file": self._request(ports["file"], "/orders/7", tls=self._tls),
            "ingress": self._request(ports["ingress"], "/orders/7", "api.example"),
            "marker": self._request(self._ports["marker"], "/marker"),
            "gateway, marker": self._request(ports["http"], "/marker"),
            "ingress, marker": self._request(ports["ingress"], "/marker", "marker.example"),
        }
        failed = [
            f"{name}: {item and item.status}" for name, item in responses.items() if not item or item.status != 200
        ]
        databases = {"database": self._ports["db"], "gateway, database": ports["tcp"]}
        return failed + [name for name, port in databases.items() if not _pings(port)]

    def _request(
        self,
        port: int,
        path: str,
        host: str = "shop.example",
        *,
        body: bytes | None = None,
        token: str = "",
        tls: ssl.SSLContext | None = None,
    ) -> http.client.HTTPResponse | None:
        headers = {"Host": "127.0.0.1" if tls else host, "x-key": "secret"} | (
            {"Authorization": f"Bearer {token}"} if token else {}
        )
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
        if tls:
            connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=10, context=tls)
        try:
            with closing(connection):
                connection.request("POST" if body else "GET", path, body, headers)
                response = connection.getresponse()
                response.read()
                return response
        except OSError, http.client.HTTPException:
            return None


def _pings(port: int) -> bool:
    try:
        with socket.create_connection(("127.0.0.1", port), 10) as peer:
            peer.sendall(b"*1\r\n$4\r\nPING\r\n")
            return peer.recv(16) == b"+PONG\r\n"
    except OSError:
        return False


@pytest.fixture(scope="module")
def calls(cluster: Mesh) -> Iterator[Calls]:
    with ExitStack() as stack, pytest.MonkeyPatch.context() as patch:
        stack.callback(cluster.end_backgrounds)
        app = stack.enter_context(serving_http(App))
        database = stack.enter_context(serving(socketserver.ThreadingTCPServer(("127.0.0.1", 0), Database)))
        site = Site(cluster.directory, dict(zip(PORTS, free_ports(len(PORTS)), strict=True)) | {"external": app})
        for entry in site.entries:
            cluster.api().put("/v1/config", entry)
        cluster.api().put("/v1/connect/intentions/exact?source=*&destination=*", {"Action": "allow"})
        for version in "12":
            cluster.stand("api", f"api-{version}", port=app)
        for name, port in ("db", database), ("other", app), ("plain", app), ("marker", app):
            cluster.stand(name, f"{name}-1", port=port)
        cluster.stand("web", "web-1", upstreams=",".join(UPSTREAMS))
        for name in "edge", "door", "egress":
            stack.enter_context(running([sys.executable, "-m", "cli", "gateway", name], env=cluster.environment()))
        made = Calls(cluster, site)
        wait_until(lambda: not made.failures(), explain=made.failures)
        denial = {"Kind": "service-intentions", "Name": "external", "Sources": [{"Name": "web", "Action": "deny"}]}
        assert not made.failures()
        assert made.simulate(denial) == 2, "it has waited for the reports of these calls"
        patch.setattr("cli.commands.intentions.simulate.await_reports", lambda api: None)
        yield made


def stored(calls: Calls, label: str) -> Entry:
    """Return an entry by its kind and name, or the last one of a kind."""
    return [entry for entry in calls.site.entries if label in (entry["Kind"], f"{entry['Kind']}/{entry['Name']}")][-1]


@pytest.mark.parametrize("kind", [*KINDS, "service-defaults/web"])
def test_calls_survive_each_change_that_passes(calls: Calls, kind: str, capsys: pytest.CaptureFixture[str]) -> None:
    base = stored(calls, kind)
    changes = list(calls.site.changes(base))
    untried = [dotted(path) for path in leaves_of(base["Kind"]).keys() - {path for path, _ in changes}]
    assert [leaf for leaf in untried if not any(part in leaf for part in NEVER_VALID)] == []
    codes = [calls.simulate(entry) for _, entry in changes]
    errors = [line for line in capsys.readouterr().err.splitlines() if line.startswith("Error")]
    assert set(codes) <= {0, 2}, errors
    applied = 0
    broken = []
    for path, entry in (change for change, code in zip(changes, codes, strict=True) if code == 0):
        try:
            calls.apply(entry)
        except Rejected:  # it conflicts with another entry
            continue
        applied += 1
        if failures := calls.failures():
            broken.append((dotted(path), failures, entry))
            restore(calls, base)
    restore(calls, base)
    print(f"{kind}: {len(changes)} changes, {codes.count(0)} pass, {applied} applied")
    assert broken == []


def restore(calls: Calls, entry: Entry) -> None:
    calls.apply(entry)
    wait_until(lambda: not calls.failures(), explain=calls.failures)


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        ("service-defaults", {"LocalRequestTimeoutMs": 1}),
        ("service-resolver", {"RequestTimeout": "1us"}),
        ("proxy-defaults", {"Config": {"protocol": "http"}}),
        ("jwt-provider", {"Issuer": "other"}),
    ],
)
def test_the_calls_show_a_harmful_change_at_once(calls: Calls, kind: str, fields: Entry) -> None:
    base = stored(calls, kind)
    assert calls.simulate(base | fields) == 2
    calls.apply(base | fields)
    failures = calls.failures()
    restore(calls, base)
    assert failures
