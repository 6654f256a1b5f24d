"""What clients of HTTPS and gRPC meet after the files of the certificates and CAs have changed."""

import shutil
import socket
import ssl
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from cli.errors import UserFacingError
from tests.support.nodes.reloading import Authority, ReloadingServer
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow

LISTENERS = ("https", "grpc_tls")
HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\4\0\0\0\0\0"
HTTP2_PING = b"\0\0\x08\6\0\0\0\0\0" + b"is there"
REQUEST = b"GET /v1/status/leader HTTP/1.1\r\nHost: localhost\r\n\r\n"


class Client:
    """A client with a certificate, at one of the `LISTENERS`."""

    def __init__(self, site: Site, listener: str, pair: tuple[Path, Path]) -> None:
        self._site = site
        self._port = site.server.ports[listener]
        self._is_grpc = listener == "grpc_tls"
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._context.check_hostname = False
        self._context.load_verify_locations(site.current.file)
        self._context.load_cert_chain(*pair)
        self._context.set_alpn_protocols(["h2" if self._is_grpc else "http/1.1"])

    def connect(self, session: ssl.SSLSession | None = None) -> ssl.SSLSocket:
        plain = socket.create_connection(("127.0.0.1", self._port), PATIENCE_S)
        connection = self._site.open.enter_context(self._context.wrap_socket(plain, session=session))
        connection.sendall(HTTP2_PREFACE if self._is_grpc else b"")
        return connection

    def is_served_on(self, connection: ssl.SSLSocket) -> bool:
        request, expected = (HTTP2_PING, b"is there") if self._is_grpc else (REQUEST, b'"127.0.0.1:')
        received = b""
        try:
            connection.sendall(request)
            while expected not in received and (data := connection.recv(4096)):
                received += data
        except ssl.SSLError, ConnectionError:
            return False
        return expected in received

    def is_served(self, session: ssl.SSLSession | None = None) -> bool:
        try:
            return self.is_served_on(self.connect(session))
        except ssl.SSLError, ConnectionError:
            return False

    def sees(self, certificate: Path) -> bool:
        return self.connect().getpeercert(binary_form=True) == ssl.PEM_cert_to_DER_cert(certificate.read_text())


def wait_until_closed(connection: ssl.SSLSocket) -> None:
    """Only read: after a failed write, OpenSSL reports the same error on this thread's other connections."""
    while connection.recv(4096):
        pass


class Site:
    """A server that requires client certificates, and at first accepts those of two CAs."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.open = stack
        self.server = ReloadingServer(directory)
        self.current = Authority(directory / "current")
        self.retired = Authority(directory / "retired")
        self.cert_file, self.key_file = self.current.issue("server.dc1.consul")
        self.ca_path = directory / "cas"
        self.ca_path.mkdir()
        self.ca_file = directory / "bundle.pem"
        self.trust(self.current, self.retired)

    def trust(self, *authorities: Authority) -> None:
        self.ca_file.write_text("".join(authority.file.read_text() for authority in authorities))
        for authority in (self.current, self.retired):
            copy = self.ca_path / f"{authority.file.parent.name}.pem"
            if authority in authorities:
                shutil.copy(authority.file, copy)
            else:
                copy.unlink(missing_ok=True)

    def config(self, **cas: Path) -> dict[str, Any]:
        files = {"cert_file": self.cert_file, "key_file": self.key_file} | (cas or {"ca_file": self.ca_file})
        defaults = {key: str(path) for key, path in files.items()} | {"verify_incoming": True}
        return {"tls": {"defaults": defaults}, "ports": {name: self.server.ports[name] for name in LISTENERS}}

    def start(self, config: dict[str, Any]) -> None:
        self.open.enter_context(self.server.running(config))

    def clients(self, authority: Authority) -> list[Client]:
        pair = authority.issue("client")
        return [Client(self, listener, pair) for listener in LISTENERS]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(tmp_path, stack)


@pytest.mark.parametrize("key", ["ca_file", "ca_path"])
def test_a_reload_shuts_out_the_clients_of_a_removed_ca(site: Site, key: str) -> None:
    site.start(site.config(**{key: getattr(site, key)}))
    staying = {client: client.connect() for client in site.clients(site.current)}
    leaving = {client: client.connect() for client in site.clients(site.retired)}
    assert all(client.is_served_on(connection) for client, connection in (staying | leaving).items())
    sessions = {client: connection.session for client, connection in (staying | leaving).items()}
    assert site.server.reload().applied == []
    resumed = {client: client.connect(session) for client, session in sessions.items()}
    assert all(
        client.is_served_on(connection) and connection.session_reused for client, connection in resumed.items()
    )

    site.trust(site.current)
    assert site.server.reload()[:2] == ([f"nodes.one.{name}_client_ca_file" for name in LISTENERS], [])
    for client in leaving:
        assert not client.is_served()
        assert not client.is_served(sessions[client])
        wait_until_closed(leaving[client])
        wait_until_closed(resumed[client])
    for client, connection in staying.items():
        assert client.is_served_on(connection)
        assert client.is_served_on(resumed[client])
        assert client.is_served()

    site.trust(site.current, site.retired)
    site.server.reload()
    assert all(client.is_served() for client in leaving)
    site.server.reload(site.config(ca_file=site.current.file))
    assert not any(client.is_served() for client in leaving)


def test_a_damaged_ca_bundle_or_half_a_key_pair_changes_nothing(site: Site) -> None:
    site.start(site.config())
    clients = [*site.clients(site.current), *site.clients(site.retired)]
    for damaged in (site.ca_file.read_text()[:-100], ""):
        site.ca_file.write_text(damaged)
        with pytest.raises(UserFacingError, match=r"bundle\.pem is (damaged|empty)"):
            site.server.reload()
    site.trust(site.current)
    shutil.copy(site.current.issue("renewed")[1], site.key_file)
    with pytest.raises(UserFacingError, match="is not the key of the certificate"):
        site.server.reload()
    assert all(client.is_served() and client.sees(site.cert_file) for client in clients)


def test_auto_reload_config_follows_a_renewed_certificate_and_a_removed_ca(site: Site) -> None:
    site.start(site.config() | {"auto_reload_config": True})
    clients = site.clients(site.current)
    certificate, key = site.current.issue("renewed")
    shutil.copy(key, site.key_file)
    wait_until(lambda: "is not the key of the certificate" in site.server.log.read_text(), PATIENCE_S)
    assert all(client.sees(site.cert_file) for client in clients)
    shutil.copy(certificate, site.cert_file)
    wait_until(lambda: all(client.sees(certificate) for client in clients), PATIENCE_S)

    leaving = site.clients(site.retired)
    assert all(client.is_served() for client in leaving)
    site.trust(site.current)
    wait_until(lambda: not any(client.is_served() for client in leaving), PATIENCE_S)


def test_a_ca_that_is_no_longer_named_may_be_deleted_before_the_restart(site: Site) -> None:
    config = site.config()
    site.start(config)
    config["tls"]["defaults"] = {"cert_file": str(site.cert_file), "key_file": str(site.key_file)}
    site.ca_file.unlink()
    result = site.server.reload(config | {"node_meta": {"rack": "7"}})
    assert result.applied == ["nodes.one.meta"]
    assert {f"nodes.one.{name}_client_ca_file" for name in LISTENERS} <= set(result.need_restart)
    assert "until the restart" in result.warnings
    assert all(client.is_served() for client in site.clients(site.current))
    assert not any(client.is_served() for client in site.clients(Authority(site.ca_path / "unknown")))
