"""End-to-end helpers: Envoys on a real cluster, their apps, and connections through them."""

import http.client
import json
import socket
import socketserver
import ssl
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from cli.api.client import Api
from cli.commands.connect.envoy import find_binary
from cli.errors import UserFacingError
from raftstate.model.rows.certificates import Leaf
from tests.support.apps.threads import QuietHandler, serving
from tests.support.nodes.processes import Mesh
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S

TIMEOUT_S = PATIENCE_S
GREETING = b"welcome\n"
ENVOY, LICTOR = "envoy", "lictor"


def need_envoy() -> None:
    """Skip the test if Envoy is not installed. In CI, fail instead."""
    try:
        find_binary("")
    except UserFacingError as error:
        pytest.skip(str(error))


class _Echo(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        self.wfile.write(GREETING)
        while line := self.rfile.readline():
            self.wfile.write(b"%s %s" % (self.server.name, line))  # type: ignore[attr-defined]


class Web(QuietHandler):
    def do_GET(self) -> None:
        self.answer(200, json.dumps(dict(self.headers.items())).encode())

    do_POST = do_GET


def echo(name: str = "one") -> Any:
    """An app that sends a greeting, then echoes lines."""
    return serving(socketserver.ThreadingTCPServer(("127.0.0.1", 0), _Echo), name)


class Line:
    """One connection to the echo app."""

    def __init__(self, address: str) -> None:
        host, _, port = address.partition(":")
        self._socket = socket.socket()
        self._socket.settimeout(TIMEOUT_S)
        self._reset = False
        """It was taken, refused and reset before this thread came to look: connecting itself tells of the reset."""
        try:
            self._socket.connect((host, int(port)))
        except ConnectionResetError, BrokenPipeError:  # not ConnectionRefusedError
            self._reset = True
        self._file = self._socket.makefile("rb")

    def hear(self) -> bytes:
        """Read a line, which is empty if the connection is closed."""
        try:
            return b"" if self._reset else self._file.readline()
        except ConnectionError:
            return b""

    def ask(self, text: bytes = b"hello\n") -> bytes:
        try:
            if not self._reset:
                self._socket.sendall(text)
        except ConnectionError:
            return b""
        return self.hear()

    def close(self) -> None:
        self._file.close()
        self._socket.close()


def call(address: str) -> bytes:
    """Return the echo from a new connection. It is empty if the call is rejected, since no data may be sent then."""
    line = Line(address)
    try:
        heard = line.hear()
        assert heard in (GREETING, b"")
        answer = line.ask()
        assert bool(answer) <= bool(heard)
        return answer or heard
    finally:
        line.close()


def stand(mesh: Mesh, kind: str, name: str, port: int, *arguments: str, host: int = 0) -> str:
    """Register an instance and start a sidecar of the given kind for it; return the instance id."""
    instance = f"{name}-{host + 1}"
    (mesh.directory / instance).mkdir(exist_ok=True)
    mesh.api(host).put("/v1/agent/service/register", {"Name": name, "ID": instance, "Port": port})
    flags = ["envoy", "-sidecar-for", instance] if kind == ENVOY else ["-service-id", instance]
    mesh.sidecar(instance, host, [*flags, *arguments], {})
    return instance


def register_sidecar(mesh: Mesh, name: str, upstream: str, bind_port: int) -> None:
    """Register ``NAME-1``, and its sidecar with a reserved mesh port and one upstream."""
    instance = f"{name}-1"
    mesh.api().put("/v1/agent/service/register", {"Name": name, "ID": instance})
    upstreams = [{"DestinationName": upstream, "LocalBindAddress": "127.0.0.1", "LocalBindPort": bind_port}]
    proxy = {"DestinationServiceName": name, "DestinationServiceID": instance, "Upstreams": upstreams}
    row = {"ID": f"{instance}-sidecar-proxy", "Name": f"{name}-sidecar-proxy", "Kind": "connect-proxy"}
    mesh.api().put("/v1/agent/service/register", {**row, "Port": free_ports(1)[0], "Proxy": proxy})


def upstream(mesh: Mesh, instance: str, name: str, host: int = 0) -> str:
    """Return the local address at which a sidecar's app reaches an upstream."""
    rows = mesh.api(host).get(f"/v1/agent/service/{instance}-sidecar-proxy").json()["Proxy"]["Upstreams"]
    return f"127.0.0.1:{next(row['LocalBindPort'] for row in rows if row['DestinationName'] == name)}"


def allow(mesh: Mesh, source: str, destination: str, *permissions: Any) -> None:
    body = {"Permissions": permissions} if permissions else {"Action": "allow"}
    mesh.api().put("/v1/connect/intentions/exact", body, {"source": source, "destination": destination})


def forbid(mesh: Mesh, source: str, destination: str) -> None:
    mesh.api().write("DELETE", "/v1/connect/intentions/exact", None, {"source": source, "destination": destination})


def revoke(mesh: Mesh, instance: str) -> None:
    """Revoke an instance's identity. Timing starts here, so that it excludes the command's startup."""
    mesh.api().put("/v1/connect/revocations", {"Kind": "instance", "Value": instance})


def restore(mesh: Mesh, instance: str) -> None:
    mesh.api().write("DELETE", "/v1/connect/revocations", params={"kind": "instance", "value": instance})


def tls_of(mesh: Mesh, service: str) -> ssl.SSLContext:
    """Return TLS settings for a caller without a sidecar, with a service's leaf certificate from host A's agent."""
    return tls_from(mesh.api(), mesh.directory, service)


def tls_from(api: Api, directory: Path, service: str) -> ssl.SSLContext:
    leaf = api.get(f"/v1/agent/connect/ca/leaf/{service}").json()
    files = directory / f"{service}.pem"
    files.write_text(leaf["CertPEM"] + leaf["PrivateKeyPEM"])
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    roots = api.get("/v1/agent/connect/ca/roots").json()["Roots"]
    tls.load_verify_locations(cadata="\n".join(root["RootCert"] for root in roots))
    tls.load_cert_chain(files)
    return tls


def client_tls(leaf: Leaf, directory: Path) -> ssl.SSLContext:
    """Return TLS settings that present a leaf, and accept any server."""
    file = directory / "client.pem"
    file.write_text(leaf.cert_pem + leaf.private_key_pem)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    tls.verify_mode = ssl.CERT_NONE
    tls.load_cert_chain(file)
    return tls


def first_words(port: int, tls: ssl.SSLContext, server_name: str | None = None) -> bytes:
    """Return what the echo app says to a caller that sends nothing."""
    try:
        with (
            socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as plain,
            tls.wrap_socket(plain, server_hostname=server_name) as connection,
        ):
            return connection.recv(len(GREETING))
    except ssl.SSLError, ConnectionError:
        return b""


def http_call(address: str, method: str, path: str) -> tuple[int, Any]:
    host, _, port = address.partition(":")
    connection = http.client.HTTPConnection(host, int(port), timeout=TIMEOUT_S)
    try:
        connection.request(method, path, headers={"x-forwarded-client-cert": "forged"})
        answer = connection.getresponse()
        return answer.status, json.loads(answer.read() or b"null")
    except ConnectionError, http.client.HTTPException:
        return 0, None
    except ValueError:
        return answer.status, None
    finally:
        connection.close()


def envoy_admin(mesh: Mesh, instance: str, path: str) -> str:
    text = next(one for one in mesh.backgrounds if one.name == instance).text()
    base = text.partition("admin     ")[2].split()[0]
    with urllib.request.urlopen(base + path, timeout=TIMEOUT_S) as answer:
        return str(answer.read().decode())
