"""An Envoy and a built-in sidecar that receive the same requests."""

import socket
import socketserver
import ssl
from collections.abc import Sequence
from pathlib import Path
from typing import Any, ClassVar

from cli.api.client import Api
from raftstate.model.values.caller_name import caller_name
from tests.support.promises import PATIENCE_S, wait_until
from tests.support.trust.provider import Signer

Headers = Sequence[tuple[str, str]]
Request = tuple[str, str, Headers]
ALL = {"Action": "allow", "HTTP": {"PathPrefix": "/"}}


def rules(action: str, **http: Any) -> list[dict[str, Any]]:
    """Return a list of permissions that depends on one condition."""
    return [{"Action": action, "HTTP": http}, *([ALL] if action == "deny" else [])]


REWRITTEN = {"/../v1/read": "/v1/read", "/x/..;a/v1/read": "/v1/read", "/v1\\read": "/v1/read", "/..": "/"}
"""What a Lictor sidecar refuses as a path, and an Envoy puts right before it decides and passes it on."""
SIGNER = Signer()
ISSUED: dict[str, Any] = {"iss": "login", "aud": "site", "roles": ["dev", "ops"], "scope": "read write", "level": 3}


class App(socketserver.StreamRequestHandler):
    """Answers each request with 200."""

    request_lines: ClassVar[set[bytes]] = set()

    def handle(self) -> None:
        while line := self.rfile.readline().strip():
            self.request_lines.add(line)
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
        self.permit([[ALL] for _ in permissions], "/before")  # what a refused configuration would leave in force
        self.permit(permissions, "/after")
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
                        found = wait_until(lambda: envoy.admitted(request))  # noqa: B023 - called here
                    if found > wanted or (request in same and found < wanted and kind != OUTDATED):
                        wrong.append((kind, found, rows[0], request))
            for one in (lictor, *callers.values()):
                one.close()
        self._api.write("DELETE", "/v1/config/service-intentions/site")
        return wrong

    def put(self, entry: dict[str, Any]) -> None:
        """Write a configuration entry."""
        self._api.put("/v1/config", entry)

    def permit(self, permissions: list[Any], mark: str) -> None:
        """Give each caller its permissions, and await that all sidecars have them; another one may ask for anything
        but the mark."""
        sources = [{"Name": f"caller-{n}", "Permissions": rows} for n, rows in enumerate(permissions)]
        sources.append({"Name": "last", "Permissions": rules("deny", PathPrefix=mark)})
        self._api.put("/v1/config", {"Kind": "service-intentions", "Name": "site", "Sources": sources})
        asks: list[Request] = [("GET", path, ()) for path in (mark, "/")]
        for kind, last in self.callers("last").items():
            wait_until(
                lambda one=last: [one.admitted(ask) for ask in asks] == [False, True], explain=lambda kind=kind: kind
            )
            last.close()


LICTOR_SIDECAR, OUTDATED = "lictor", "outdated"
