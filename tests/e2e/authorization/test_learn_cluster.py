"""Intentions learned from mixed traffic allow every observed call and nothing else."""

import http.client
import json
import socket
import socketserver
from contextlib import ExitStack
from typing import Any

import pytest

from tests.support.apps.threads import QuietHandler, serving, serving_http
from tests.support.nodes.processes import Mesh
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow

AUDIT = {"Kind": "proxy-defaults", "Name": "global", "Meta": {"lictor-intentions": "audit"}}
SEEN = [("web", "GET", "/a"), ("web", "POST", "/b%20c"), ("cart", "GET", "/a"), ("cart", "GET", "/npm/@a%2fb")]
UNSEEN = [("web", "GET", "/b%20c"), ("web", "POST", "/a"), ("web", "GET", "/"), ("cart", "GET", "/b")]
KEEP = {"RequestNormalization": {"PathWithEscapedSlashesAction": "KEEP_UNCHANGED"}}
ROUTE = "-route", "api=/npm/{name...}"


class Shop(QuietHandler):
    """Answers everything."""

    def do_GET(self) -> None:
        self.answer(200, b"ok")

    do_POST = do_GET


class Lines(socketserver.StreamRequestHandler):
    """Sends back each line."""

    def handle(self) -> None:
        for line in self.rfile:
            self.wfile.write(line)


class Caller:
    """The app of one service, behind its sidecar."""

    def __init__(self, lictor: Mesh, name: str) -> None:
        lictor.stand(name, f"{name}-1", upstreams="api,db")
        self._api, self._db = (
            ("127.0.0.1", int(lictor.upstream(f"{name}-1", upstream).rpartition(":")[2]))
            for upstream in ("API", "DB")
        )

    def status(self, method: str, path: str) -> int:
        """Return the status of a request to ``api``."""
        connection = http.client.HTTPConnection(*self._api, timeout=PATIENCE_S)
        try:
            connection.request(method, path)
            return connection.getresponse().status
        finally:
            connection.close()

    def dial(self) -> socket.socket:
        """Connect to ``db``."""
        return socket.create_connection(self._db, timeout=PATIENCE_S)

    def reaches_db(self) -> bool:
        try:
            with self.dial() as connection:
                return echoes(connection)
        except ConnectionResetError:  # a denial can arrive before connect returns
            return False


def echoes(connection: socket.socket) -> bool:
    """Whether an app answers at the other end."""
    try:
        connection.sendall(b"hi\n")
        return connection.recv(3) == b"hi\n"
    except ConnectionError:
        return False


def test_only_observed_calls_are_allowed(lictor: Mesh) -> None:
    api = lictor.api()

    def typed(*words: str, may_fail: bool = False) -> Any:
        return lictor.lictor("intentions", *words, host=0, quiet=True, may_fail=may_fail)

    def modes() -> set[str]:
        return {row["Intentions"] for row in api.get("/v1/mesh/traffic").json()["Sidecars"]}

    with ExitStack() as stack:
        api.put("/v1/config", {"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
        api.put("/v1/config", AUDIT)
        stack.callback(api.write, "DELETE", "/v1/config/proxy-defaults/global")
        lictor.stand("api", "api-1", port=stack.enter_context(serving_http(Shop)))
        lines = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Lines)
        lictor.stand("db", "db-1", port=stack.enter_context(serving(lines)))
        callers = {name: Caller(lictor, name) for name in ("web", "cart")}
        wait_until(lambda: modes() == {"audit"}, explain=lambda: "all sidecars let calls through")
        wait_until(lambda: "audit mode" in lictor.lictor("health", host=0, quiet=True).stdout)

        live = stack.enter_context(callers["web"].dial())
        assert echoes(live)
        assert [callers[name].status(method, path) for name, method, path in SEEN] == [200] * len(SEEN)

        def pairs() -> dict[tuple[str, str], dict[str, Any]]:
            found = api.get("/v1/mesh/seen").json()["Pairs"]
            return {(pair["Source"], pair["Destination"]): pair for pair in found}

        wanted = {("web", "api"): 2, ("cart", "api"): 2, ("web", "db"): 1}
        wait_until(lambda: {key: pair["Audited"] for key, pair in pairs().items()} == wanted)

        file = lictor.directory / "learnt.hcl"
        incomplete = typed("learn", "-format", "hcl")
        assert '"api"' not in incomplete.stdout
        assert "Warning: the file has no new intention for api" in incomplete.stderr
        api.put("/v1/config", {"Kind": "mesh", "HTTP": {"Incoming": KEEP}})
        stack.callback(api.write, "DELETE", "/v1/config/mesh/mesh")
        file.write_text(typed("learn", "-format", "hcl", *ROUTE).stdout)
        effects = json.loads(typed("simulate", str(file), "-json").stdout)
        assert {(row["Source"], row["Destination"], row["Effect"]) for row in effects} == {
            (*pair, "allowed") for pair in wanted
        }
        assert "Applied." in lictor.lictor("apply", "-f", str(file), host=0, quiet=True).stdout
        assert "Nothing to do" in typed("learn", "-apply", *ROUTE).stdout
        assert "No observed call" in typed("simulate", str(file)).stdout

        api.write("DELETE", "/v1/config/proxy-defaults/global")
        wait_until(lambda: modes() == {"enforce"})
        assert echoes(live), "a live call that was seen goes on"
        assert [callers[name].status(method, path) for name, method, path in SEEN] == [200] * len(SEEN)
        assert callers["web"].reaches_db()
        assert [callers[name].status(method, path) for name, method, path in UNSEEN] == [403] * len(UNSEEN)
        assert not callers["cart"].reaches_db()
        wait_until(lambda: ("cart", "db") in pairs())
        (effect,) = json.loads(typed("simulate", "-default", "allow", "-json").stdout)
        assert (effect["Source"], effect["Destination"], effect["Effect"]) == ("cart", "db", "allowed")
