"""Agent address and connection settings: flags and environment variables mean the same as in Consul's CLI."""

import http.server
import socket
import socketserver
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from cli.api.client import Api
from cli.errors import UsageError
from cli.main import main
from cli.terminal.flags import Args
from node.api.client.address import AgentAddress
from node.api.client.tls import client_context
from node.api.client.tls_settings import TlsSettings
from node.security.tls.certificates import create_node_ca, issue_node_cert, node_names
from tests.support.api.fake_agent import Server

SETTINGS = (
    "HTTP_ADDR", "HTTP_SSL", "HTTP_SSL_VERIFY", "HTTP_AUTH", "HTTP_TOKEN", "HTTP_TOKEN_FILE", "CACERT", "CAPATH",
    "CLIENT_CERT", "CLIENT_KEY", "TLS_SERVER_NAME",
)  # fmt: skip


@pytest.fixture(autouse=True)
def _no_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in SETTINGS:
        monkeypatch.delenv(f"LICTOR_{name}", raising=False)
        monkeypatch.delenv(f"CONSUL_{name}", raising=False)


@pytest.mark.parametrize(
    ("text", "https", "url"),
    [
        ("10.0.0.1:8500", False, "http://10.0.0.1:8500"),
        (":8500", False, "http://127.0.0.1:8500"),
        ("agent", False, "http://agent:8500"),
        ("agent", True, "https://agent:8501"),
        ("10.0.0.1:8500", True, "https://10.0.0.1:8500"),
        ("http://10.0.0.1:8500", True, "https://10.0.0.1:8500"),
        ("https://consul.example/", False, "https://consul.example:443"),
        ("HTTPS://consul.example:8501/eu/", False, "https://consul.example:8501/eu"),
        ("http://consul.example", False, "http://consul.example:80"),
        ("[::1]:8500", False, "http://[::1]:8500"),
        ("::1", False, "http://[::1]:8500"),
        (" 127.0.0.1:8500\n", False, "http://127.0.0.1:8500"),
        ("unix:///run/agent.sock", True, "http://localhost"),
    ],
)
def test_addresses(text: str, https: bool, url: str) -> None:
    assert AgentAddress.parse(text, https=https).url == url


@pytest.mark.parametrize(
    "text", ["", "ftp://a", "http://", "unix://", "a:b", "a:0", "http://me:secret@a:1", "a:1?x=1", "a:1#x", "a b:x"]
)
def test_an_invalid_address_is_rejected(text: str) -> None:
    with pytest.raises(UsageError, match="invalid agent address"):
        AgentAddress.parse(text)


def test_ssl_in_the_environment_turns_every_address_into_https(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CONSUL_HTTP_ADDR", "127.0.0.1:8501")
    monkeypatch.setenv("CONSUL_HTTP_SSL", "true")
    assert Api.of(Args({}, [], [])).endpoint.scheme == "https"
    monkeypatch.setenv("LICTOR_HTTP_SSL", "false")
    assert Api.of(Args({}, [], [])).endpoint.scheme == "http"
    monkeypatch.setenv("LICTOR_HTTP_SSL", "yes")
    with pytest.raises(UsageError, match="LICTOR_HTTP_SSL must be true or false"):
        Api.of(Args({}, [], []))


@pytest.mark.parametrize("token", ["abc\ndef", "abc def", "abc\x00", "geheimnis-ü"])
def test_a_token_that_cannot_be_sent_is_refused_and_not_repeated(
    token: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["members", "-token", token]) == 2
    printed = capsys.readouterr()
    assert "is not valid: it contains" in printed.err
    assert not any(part in printed.err for part in ("abc", "def", "geheimnis"))


def test_a_trailing_newline_in_a_token_is_ignored(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("CONSUL_HTTP_TOKEN", "abc\n")
    assert Api.of(Args({}, [], [])).token == "abc"
    (tmp_path / "token").write_bytes(b"\xef\xbb\xbfabc\r\n")
    assert Api.of(Args({"token-file": str(tmp_path / "token")}, [], [])).token == "abc"


class _Handler(http.server.BaseHTTPRequestHandler):
    seen: list[tuple[str, dict[str, str]]] = []

    def do_GET(self) -> None:
        self.seen.append((self.path, dict(self.headers)))
        self.send_response(200)
        self.send_header("Content-Length", "7")
        self.end_headers()
        self.wfile.write(b'["dc1"]')

    def address_string(self) -> str:
        return "-"

    def log_message(self, format: str, *args: object) -> None:
        """Keep the test's output clean."""


class _UnixServer(socketserver.ThreadingMixIn, http.server.HTTPServer):
    address_family = socket.AF_UNIX

    def server_bind(self) -> None:
        self.socket.bind(self.server_address)


@contextmanager
def _serving(server: http.server.HTTPServer) -> Iterator[list[tuple[str, dict[str, str]]]]:
    _Handler.seen.clear()
    thread = threading.Thread(target=server.serve_forever, args=(0.01,))
    thread.start()
    try:
        yield _Handler.seen
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


@pytest.fixture(scope="module")
def pki(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with a CA and the certificates of a server and a client."""
    directory = tmp_path_factory.mktemp("tls")
    create_node_ca(directory)
    issue_node_cert(directory, "server-1", "server", "dc1")
    issue_node_cert(directory, "client-1", "client", "dc1")
    return directory


@contextmanager
def _https(pki: Path) -> Iterator[tuple[str, list[tuple[str, dict[str, str]]]]]:
    """Serve HTTPS to clients that show a certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pki / "server-1.pem", pki / "server-1-key.pem")
    context.load_verify_locations(pki / "ca.pem")
    context.verify_mode = ssl.CERT_REQUIRED
    server = Server(("127.0.0.1", 0), _Handler)
    server.handle_error = lambda request, client_address: None  # type: ignore[method-assign]
    server.socket = context.wrap_socket(server.socket, server_side=True)
    with _serving(server) as seen:
        yield f"127.0.0.1:{server.server_port}", seen


def test_https_with_a_client_certificate_a_server_name_and_a_path(pki: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = {
        "CONSUL_HTTP_SSL": "true",
        "CONSUL_CACERT": str(pki / "ca.pem"),
        "CONSUL_CLIENT_CERT": str(pki / "client-1.pem"),
        "CONSUL_CLIENT_KEY": str(pki / "client-1-key.pem"),
        "CONSUL_TLS_SERVER_NAME": f"{node_names('server-1', 'server', 'dc1')[0]}:8501",
        "CONSUL_HTTP_AUTH": "me:pass",
        "CONSUL_HTTP_TOKEN": "abc",
    }
    with _https(pki) as (address, seen):
        for name, value in settings.items():
            monkeypatch.setenv(name, value)
        assert main(["catalog", "datacenters", "-http-addr", f"http://{address}/consul/"]) == 0
        ((path, headers),) = seen
        assert path == "/consul/v1/catalog/datacenters"
        assert (headers["X-Consul-Token"], headers["Authorization"]) == ("abc", "Basic bWU6cGFzcw==")


def test_an_agent_with_another_certificate_gets_no_token(
    pki: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    typed = ["catalog", "datacenters", "-token", "abc", "-client-cert", str(pki / "client-1.pem"),
             "-client-key", str(pki / "client-1-key.pem")]  # fmt: skip
    with _https(pki) as (address, seen):
        assert main([*typed, "-http-addr", f"https://{address}"]) == 3
        assert main([*typed, "-http-addr", f"https://{address}", "-ca-file", str(pki / "ca.pem")]) == 3
        assert seen == []
        assert "-tls-server-name" in capsys.readouterr().err
        monkeypatch.setenv("CONSUL_HTTP_SSL_VERIFY", "false")
        assert main([*typed, "-http-addr", f"https://{address}"]) == 0
        assert len(seen) == 1


def test_an_import_has_tls_flags_of_its_own(pki: Path, capsys: pytest.CaptureFixture[str]) -> None:
    name = node_names("server-1", "server", "dc1")[0]
    with _https(pki) as (address, seen):
        typed = ["import", "-from", f"https://{address}", "-http-addr", "127.0.0.1:1", "-wait", "5s"]
        for flags, advice in (
            ([], "-from-ca-file"),
            (["-from-ca-file", str(pki / "ca.pem"), "-from-tls-server-name", name], "-from-client-cert"),
            (["-from-client-cert", str(pki / "client-1.pem")], "-from-client-key is missing"),
        ):
            typed += flags
            assert main(typed) != 0
            assert advice in capsys.readouterr().err
        assert seen == []
        main([*typed, "-from-client-key", str(pki / "client-1-key.pem")])
        assert seen


def test_a_certificate_without_its_key_is_refused(pki: Path) -> None:
    with pytest.raises(UsageError, match="-client-key is missing"):
        client_context(TlsSettings(cert_file=str(pki / "client-1.pem")))
    with pytest.raises(UsageError, match=r"server-1-key\.pem is not the key of the certificate in .*client-1\.pem"):
        client_context(TlsSettings(cert_file=str(pki / "client-1.pem"), key_file=str(pki / "server-1-key.pem")))
    with pytest.raises(UsageError, match=r"nowhere\.pem cannot be read: No such file"):
        client_context(TlsSettings(ca_file=str(pki / "nowhere.pem")))


def test_a_unix_socket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "agent.sock"
    with _serving(_UnixServer(str(path), _Handler, bind_and_activate=True)) as seen:
        monkeypatch.setenv("CONSUL_HTTP_ADDR", f"unix://{path}")
        assert main(["catalog", "datacenters"]) == 0
        assert seen[0][0] == "/v1/catalog/datacenters"


def test_an_agent_without_tls_is_reported(capsys: pytest.CaptureFixture[str]) -> None:
    server = Server(("127.0.0.1", 0), _Handler)
    server.handle_error = lambda request, client_address: None  # type: ignore[method-assign]
    with _serving(server) as seen:
        address = f"https://127.0.0.1:{server.server_port}"
        assert main(["catalog", "datacenters", "-http-addr", address, "-token", "abc"]) == 3
        assert seen == []
    assert "Is this its HTTPS port?" in capsys.readouterr().err
