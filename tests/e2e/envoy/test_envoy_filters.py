"""Envoy's inbound HTTP filters: forged headers and trailers, and requests sent while intentions change."""

import base64
import contextlib
import json
import socket
import socketserver
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import h2.config
import h2.connection
import h2.events
import pytest

from cli.api.client import Api
from tests.support.apps.threads import serving
from tests.support.envoy.permissions import ALL, ISSUED, SIGNER, Caller, Headers, Sidecars, rules
from tests.support.envoy.permissions import App as Http1App
from tests.support.envoy.sidecars import need_envoy
from tests.support.nodes.dev_agent import LICTOR, dev_agent, running
from tests.support.ports import free_ports
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow

received: list[str] = []
"""The names of the headers and trailers that the app has received."""


class App(Http1App):
    """Responds with 200, and records the names in HTTP/2 requests."""

    def handle(self) -> None:
        if self.request.recv(3, socket.MSG_PEEK) != b"PRI":
            super().handle()
            return
        server = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
        server.initiate_connection()
        while data := self.request.recv(65536):
            for event in server.receive_data(data):
                if isinstance(event, h2.events.RequestReceived | h2.events.TrailersReceived):
                    received.extend(name.decode() for name, _ in event.headers)
                elif isinstance(event, h2.events.StreamEnded):
                    server.send_headers(event.stream_id, [(":status", "200")], end_stream=True)
            self.request.sendall(server.data_to_send())


class Site:
    """An app behind Envoy, and a caller that keeps its connection open."""

    def __init__(self, api: Api, caller: Caller) -> None:
        self.api, self.caller = api, caller
        self._changes = 0

    def permit(self, permissions: list[Any], meanwhile: Callable[[], None] = lambda: None) -> None:
        """Set the caller's permissions, and call ``meanwhile`` repeatedly until Envoy applies them."""
        self._changes += 1
        marker = f"/marker/{self._changes}"
        rows = [*rules("allow", PathExact=marker), rules("deny", PathPrefix="/marker")[0], *permissions]
        sources = [{"Name": "web", "Permissions": rows}]
        self.api.put("/v1/config", {"Kind": "service-intentions", "Name": "site", "Sources": sources})

        def applied() -> bool:
            for _ in range(20):
                meanwhile()
            return self.caller.admitted(("GET", marker, ()))

        wait_until(applied)

    def send_http2(self, headers: Headers, trailers: Headers) -> Sequence[str]:
        """Send a request with trailers, and return the names that reach the app."""
        received.clear()
        client = h2.connection.H2Connection()
        client.initiate_connection()
        pseudo = [(":method", "POST"), (":scheme", "https"), (":authority", "site"), (":path", "/")]
        client.send_headers(1, [*pseudo, *headers])
        client.send_headers(1, list(trailers), end_stream=True)
        with self.caller.connect() as stream:
            stream.sendall(client.data_to_send())
            while data := stream.recv(65536):
                for event in client.receive_data(data):
                    if isinstance(event, h2.events.ResponseReceived):
                        assert dict(event.headers)[b":status"] == b"200"
                        return received
        raise AssertionError("the connection ended without a response")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    need_envoy()
    home, (port,) = tmp_path_factory.mktemp("filters"), free_ports(1)
    server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), App)
    server.daemon_threads = True
    with serving(server) as app, dev_agent(home) as agent:
        api = Api(agent)
        api.put("/v1/config", {"Kind": "service-defaults", "Name": "site", "Protocol": "http"})
        keys = {"Local": {"JWKS": base64.b64encode(json.dumps({"keys": [SIGNER.jwk()]}).encode()).decode()}}
        for name in ("one", "two"):
            locations = [{"Header": {"Name": f"x-{name}"}}]
            entry = {"Kind": "jwt-provider", "Name": name, "Locations": locations, "JSONWebKeySet": keys}
            api.put("/v1/config", entry)
        api.put("/v1/agent/service/register", {"Name": "site", "Port": app})
        command = ["connect", "envoy", "-http-addr", agent, "-sidecar-for", "site", "-public-port", str(port)]
        caller = Sidecars(api, home, {"envoy": port}).callers("web")["envoy"]
        with running(*LICTOR, *command, log=home / "envoy.out"), contextlib.closing(caller):
            yield Site(api, caller)


FORGED = ("x-forwarded-client-cert", "x_forwarded.for", "x-http-method-override", "x.method_override", "forwarded")


def test_forged_trailers_are_removed(site: Site) -> None:
    site.permit([ALL])
    names = site.send_http2((), [(name, "forged") for name in (*FORGED, "checksum")])
    assert [name for name in names if name in (*FORGED, "checksum")] == ["x-forwarded-client-cert", "checksum"]


def test_all_trailers_are_removed_if_a_permission_matches_headers(site: Site) -> None:
    site.permit(rules("deny", Header=[{"Name": "x-role", "Exact": "admin"}]))
    assert "x-role" not in site.send_http2((), [("x-role", "admin")])


def test_other_spellings_of_the_client_certificate_header_are_removed(site: Site) -> None:
    site.permit([ALL])
    sent = ("x-forwarded-client-cert", "x_forwarded_client_cert", "x.forwarded-client_cert", "x_other")
    names = site.send_http2([(name, "forged") for name in sent], [("checksum", "1")])
    assert sorted(name for name in names if name in sent) == ["x-forwarded-client-cert", "x_other"]


def test_a_permission_on_a_dotted_header_covers_its_other_spellings(site: Site) -> None:
    site.permit(rules("deny", Header=[{"Name": "app.debug-mode", "Present": True}]))
    sent = ("app-debug-mode", "app.debug.mode")
    assert set(sent).isdisjoint(site.send_http2([(name, "1") for name in sent], [("checksum", "1")]))
    assert not site.caller.admitted(("GET", "/", [("app.debug-mode", "1")]))


def test_a_change_affects_no_request_with_the_same_decision_before_and_after(site: Site) -> None:
    token = SIGNER.token(**ISSUED)
    valid = [("x-one", token), ("x-two", token), ("x-a", "1"), ("x-b", "1")]
    by_path = rules("allow", PathExact="/ok")
    by_header = [rules("allow", Header=[{"Name": name, "Exact": "1"}]) for name in ("x-a", "x-b")]
    by_jwt = [[{**ALL, "JWT": {"Providers": [{"Name": name}], "AllowMissing": True}}] for name in ("one", "two")]
    required = [[{**ALL, "JWT": {"Providers": [{"Name": name}]}}] for name in ("one", "two")]
    outcomes: Counter[tuple[str, int]] = Counter()

    def send() -> None:
        outcomes["allowed", site.caller.status(("GET", "/ok", valid))] += 1
        outcomes["denied", site.caller.status(("GET", "/other", [("x-one", "bad"), ("x-two", "bad")]))] += 1

    site.permit(by_path)
    for permissions in (*by_header, by_path, required[0], by_jwt[1], *by_jwt, *required, by_header[0], by_jwt[0]):
        site.permit(permissions, send)
        assert outcomes.keys() <= {("allowed", 200), ("denied", 401), ("denied", 403)}, (outcomes, permissions)
