"""HTTP/1.1 through two Envoys: requests and responses that a Lictor sidecar forwards are forwarded too."""

import contextlib
import http.client
import json
import socket
import socketserver
import time
from collections.abc import Iterator

import pytest

from tests.support.apps.threads import serving
from tests.support.envoy.sidecars import need_envoy
from tests.support.nodes.dev_agent import LICTOR, dev_agent, running, typed
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow

COOKIES = "".join(f"Set-Cookie: c{number}=1\r\n" for number in range(300))
DOWNLOAD_BYTES = 8_000_000


class _App(socketserver.StreamRequestHandler):
    """Answers the request line, switches protocols where the path says so, and sets cookies.

    Whoever logs in, in two steps by NTLM, is the user of the connection.
    """

    def handle(self) -> None:
        steps: list[str] = []
        while line := self.rfile.readline().strip():
            fields = {}
            while field := self.rfile.readline().strip():
                name, _, value = field.partition(b":")
                fields[name.lower()] = value.strip()
            if b"upgrade" in fields:
                protocol = fields[b"upgrade"]
                self.wfile.write(b"HTTP/1.1 101 Yes\r\nConnection: Upgrade\r\nUpgrade: " + protocol + b"\r\n\r\n")
                self.wfile.write(self.rfile.readline())
                return
            if line.startswith(b"GET /download "):
                self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % DOWNLOAD_BYTES)
                self.wfile.write(bytes(DOWNLOAD_BYTES))
                continue
            if b"authorization" in fields:
                steps.append(fields[b"authorization"].decode())
            more = f"X-User: {','.join(steps)}\r\n{COOKIES}Content-Length: {len(line)}\r\n\r\n"
            self.wfile.write(f"HTTP/1.1 200 OK\r\n{more}".encode() + line)


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, int]]:
    """Where a client reaches the app through its own Envoy and the app's."""
    need_envoy()
    home = tmp_path_factory.mktemp("envoys")
    server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), _App)
    with contextlib.ExitStack() as programs:
        port = programs.enter_context(serving(server))
        agent = programs.enter_context(dev_agent(home))
        bind, *publics = free_ports(3)
        upstreams = [{"destination_name": "site", "local_bind_port": bind}]
        for name, public, more in (("site", publics[0], {}), ("shop", publics[1], {"upstreams": upstreams})):
            proxy = {"config": {"protocol": "http"}, **more}
            sidecar = {"port": public, "proxy": proxy}
            service = {"name": name, "port": port, "connect": {"sidecar_service": sidecar}}
            (home / f"{name}.json").write_text(json.dumps({"service": service}))
            typed(agent, LICTOR, "services", "register", str(home / f"{name}.json"))
            command = ("connect", "envoy", "-http-addr", agent, "-sidecar-for", name)
            programs.enter_context(running(*LICTOR, *command, log=home / f"{name}.log"))
        typed(agent, LICTOR, "intentions", "create", "shop", "site")
        found = ("127.0.0.1", bind)
        wait_until(lambda: b" 200 " in ask(found, "GET / HTTP/1.1"), explain=(home / "shop.log").read_text)
        yield found


def ask(address: tuple[str, int], start: str, *fields: str, after: str = "") -> bytes:
    """Return all that comes back for a request; the connection is ended by its answer, or by the app."""
    with contextlib.suppress(ConnectionError), socket.create_connection(address, PATIENCE_S) as stream:
        lines = (start, "Host: site", *(fields or ("Connection: close",)))
        stream.sendall(("\r\n".join(lines) + "\r\n\r\n" + after).encode())
        with stream.makefile("rb") as answer:
            return answer.read()
    return b""


def test_hundreds_of_cookies_pass(address: tuple[str, int]) -> None:
    assert ask(address, "GET / HTTP/1.1").lower().count(b"set-cookie: ") == 300


def test_the_largest_head_that_a_lictor_sidecar_accepts_is_forwarded(address: tuple[str, int]) -> None:
    assert b" 200 " in ask(address, f"GET /{'a' * 64_000} HTTP/1.1")[:20]
    many = [f"x-{number}: 1" for number in range(120)]
    assert b" 200 " in ask(address, "GET / HTTP/1.1", *many, "Connection: close")[:20]


@pytest.mark.parametrize("protocol", ["websocket", "tcp", "SPDY/3.1"])
def test_connections_upgrade_to_other_protocols(address: tuple[str, int], protocol: str) -> None:
    answer = ask(address, "GET / HTTP/1.1", "Connection: Upgrade", f"Upgrade: {protocol}", after="hello\n")
    assert answer.startswith(b"HTTP/1.1 101 ")
    assert answer.endswith(b"hello\n")


def test_a_tls_upgrade_request_is_served_without_upgrading(address: tuple[str, int]) -> None:
    """As Apache's HttpClient sends them by default."""
    answer = ask(address, "GET /a HTTP/1.1", "Upgrade: TLS/1.2", "Connection: Upgrade, close")
    assert answer.startswith(b"HTTP/1.1 200 ")


def test_a_client_that_pauses_gets_the_end_of_its_last_response(address: tuple[str, int]) -> None:
    """Envoy's delayed close must not run out while the end of the response is still in its buffer."""
    received = 0
    with contextlib.closing(http.client.HTTPConnection(*address, timeout=PATIENCE_S)) as connection:
        connection.request("GET", "/download", headers={"Connection": "close"})
        response = connection.getresponse()
        while piece := response.read(DOWNLOAD_BYTES // 20):
            received += len(piece)
            time.sleep(0.25)  # the pause is the test's input
    assert received == DOWNLOAD_BYTES


def user_of(connection: http.client.HTTPConnection, login: str = "") -> str | None:
    """Return as whom the app answers a request."""
    connection.request("GET", "/", headers={"Authorization": login} if login else {})
    answer = connection.getresponse()
    answer.read()
    return answer.getheader("X-User")


def test_connection_based_authentication_is_not_shared_between_clients(
    address: tuple[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http.client, "_MAXHEADERS", 400)
    ann, ben, other = (http.client.HTTPConnection(*address, timeout=PATIENCE_S) for _ in range(3))
    with contextlib.closing(ann), contextlib.closing(ben), contextlib.closing(other):
        assert user_of(other) == ""
        assert user_of(ann, "NTLM 1") == "NTLM 1"
        assert user_of(ben, "negotiate ben") == "negotiate ben"
        assert user_of(ann, "NTLM ann") == "NTLM 1,NTLM ann", "the steps of a login take the same connection"
        assert [user_of(one) for one in (other, ben, ann, other)] == [""] * 4, "the app asks for the login again"
        assert user_of(ben, "Negotiate ben") == "negotiate ben,Negotiate ben"
