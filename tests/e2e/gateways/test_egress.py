"""Egress: real programs reach external PostgreSQL, nginx and mail servers through two terminating gateways."""

import shutil
import smtplib
import socketserver
import ssl
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from cli.commands.demo.stage import is_listening
from cli.local.cluster.ports import free_ports
from tests.support.apps.postgres import postgres_as
from tests.support.apps.threads import serving
from tests.support.gateways.ingress import certificate_for, stored
from tests.support.nodes.processes import Mesh, need, running
from tests.support.promises import PATIENCE_S, Since, wait_until

pytestmark = pytest.mark.external

NGINX = """
daemon off; pid {home}/nginx.pid; error_log {home}/error.log; worker_processes 1; events {{}}
http {{
  access_log off; client_body_temp_path {home}/body; proxy_temp_path {home}/proxy; fastcgi_temp_path {home}/fcgi;
  uwsgi_temp_path {home}/uwsgi; scgi_temp_path {home}/scgi;
  server {{
    listen 127.0.0.1:{port} ssl; server_name localhost;
    ssl_certificate {home}/cert.pem; ssl_certificate_key {home}/key.pem;
    location / {{ return 200 "$host $request_method $ssl_server_name\\n"; }}
  }}
  server {{
    listen 127.0.0.1:{port} ssl default_server; ssl_certificate {home}/cert.pem; ssl_certificate_key {home}/key.pem;
    return 421;
  }}
}}
"""


class Mail(socketserver.StreamRequestHandler):
    """SMTP that takes mail after STARTTLS only (RFC 3207)."""

    def handle(self) -> None:
        self.wfile.write(b"220 mail.example\r\n")
        while line := self.rfile.readline():
            if line.upper().startswith(b"EHLO"):
                self.wfile.write(b"250-mail.example\r\n250 STARTTLS\r\n")
            elif line.upper().startswith(b"STARTTLS"):
                self.wfile.write(b"220 go on\r\n")
                return self._handle_secure()
            else:
                self.wfile.write(b"530 STARTTLS first\r\n")
        return None

    def _handle_secure(self) -> None:
        tls: ssl.SSLContext = self.server.tls  # type: ignore[attr-defined]
        with suppress(OSError), tls.wrap_socket(self.request, server_side=True) as client:
            with client.makefile("rb") as lines:
                for line in lines:
                    if line.upper().startswith(b"DATA"):
                        client.sendall(b"354 go on\r\n")
                        while next(lines) != b".\r\n":
                            pass
                    client.sendall(b"221 bye\r\n" if line.upper().startswith(b"QUIT") else b"250 taken\r\n")


@contextmanager
def mail_server(folder: Path) -> Iterator[int]:
    server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Mail)
    tls = server.tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)  # type: ignore[attr-defined]
    tls.load_cert_chain(folder / "cert.pem", folder / "key.pem")
    with serving(server) as port:
        yield port


@contextmanager
def site(folder: Path) -> Iterator[int]:
    (port,) = free_ports(8443, 1)
    (folder / "nginx.conf").write_text(NGINX.format(home=folder, port=port))
    with running(["nginx", "-c", str(folder / "nginx.conf"), "-e", str(folder / "error.log")]):
        wait_until(lambda: is_listening(port), explain=(folder / "error.log").read_text)
        yield port


def register(mesh: Mesh, name: str, address: str, port: int) -> None:
    """Register a service on a node without an agent, as Consul's pages have it."""
    node = {"Node": f"{name}-host", "Address": address, "NodeMeta": {"external-node": "true"}}
    mesh.api().put("/v1/catalog/register", {**node, "Service": {"Service": name, "Port": port}})


def shown_outside(mesh: Mesh, service: str) -> list[str]:
    """Return the names in the certificate of a service outside, as the page has them."""
    sidecars = mesh.api().get("/v1/mesh/traffic").json()["Sidecars"]
    ways = [way for one in sidecars for way in one["Outside"] if way["Service"] == service]
    return [name for way in ways for name in way["CertificateNames"]]


def _lives(mail: smtplib.SMTP) -> bool:
    try:
        return mail.noop()[0] == 250
    except smtplib.SMTPException, OSError:
        return False


@pytest.fixture
def folder() -> Iterator[Path]:
    """Certificates for ``localhost``, in a folder that other users can read."""
    home = Path(tempfile.mkdtemp(prefix="lictor-way-out-", dir="/tmp"))
    home.chmod(0o755)
    certificate = certificate_for("localhost")
    stored(certificate, home)
    (home / "ca.pem").write_text(certificate.certificate)
    yield home
    shutil.rmtree(home, ignore_errors=True)


def test_programs_reach_external_services_through_two_terminating_gateways(lictor: Mesh, folder: Path) -> None:
    need("psql", "nginx", "curl")
    trusted = str(folder / "ca.pem")
    with ExitStack() as all_of_them:
        keep = all_of_them.enter_context
        register(lictor, "db", "127.0.0.1", keep(postgres_as(folder, tls=True)))
        register(lictor, "site", "localhost", keep(site(folder)))
        register(lictor, "mail", "127.0.0.1", keep(mail_server(folder)))
        services = [{"Name": "db"}, {"Name": "mail"}, {"Name": "site", "CAFile": trusted}]
        lictor.api().put("/v1/config", {"Kind": "terminating-gateway", "Name": "egress", "Services": services})
        lictor.api().put("/v1/config", {"Kind": "service-defaults", "Name": "site", "Protocol": "http"})
        one = [sys.executable, "-m", "cli", "connect", "envoy", "-gateway", "terminating", "-register"]
        first = keep(running([*one, "-service", "egress"], env=lictor.environment()))
        two = [sys.executable, "-m", "cli", "gateway", "egress", "-id", "egress-2", "-http-addr", lictor.hosts[1]]
        keep(running(two, env=lictor.environment()))
        lictor.stand("web", "web-1", upstreams="db,site,mail")
        at = {name: lictor.upstream("web-1", name.upper()).partition(":")[2] for name in ("db", "site", "mail")}
        where = f"host=localhost hostaddr=127.0.0.1 port={at['db']} user=app dbname=postgres sslmode=verify-full"
        psql = ["psql", f"{where} sslrootcert={trusted}", "-At", "-c", "select ssl from pg_stat_ssl limit 1"]
        curl = ["curl", "-sS", "--max-time", "10", f"http://127.0.0.1:{at['site']}/"]

        def said(command: list[str]) -> str:
            return subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False).stdout

        assert said(psql) == "", "nobody may call yet"
        for name in at:
            lictor.lictor("intentions", "create", "web", name)
        wait_until(lambda: said(psql) == "t\n")
        wait_until(lambda: said(curl) == "localhost GET localhost\n", explain=lambda: said(curl))
        wait_until(lambda: "localhost" in shown_outside(lictor, "site"))
        first.kill()
        for _ in range(6):
            assert said(psql) == "t\n"
            assert said(curl) == "localhost GET localhost\n"
        with smtplib.SMTP("127.0.0.1", int(at["mail"]), timeout=PATIENCE_S) as mail:
            mail._host = "localhost"  # type: ignore[attr-defined] # the name in the certificate
            mail.starttls(context=ssl.create_default_context(cafile=trusted))
            mail.sendmail("web@example", "all@example", "Hello")
            since = Since()
            lictor.lictor("intentions", "delete", "web", "mail")
            wait_until(lambda: not _lives(mail))
            since.took(2.0, "the withdrawal, with the command that asks for it")
        sleeping = [*psql[:3], "-c", "select 'live'", "-c", "select pg_sleep(600)"]
        with subprocess.Popen(sleeping, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as live:
            assert live.stdout is not None
            assert live.stdout.readline() == "live\n"
            since = Since()
            lictor.lictor("intentions", "delete", "web", "db")
            assert live.wait(PATIENCE_S) != 0
            since.took(2.0, "the withdrawal, with the command that asks for it")
        lictor.lictor("intentions", "delete", "web", "site")
        wait_until(lambda: "localhost" not in said(curl))


def test_why_explains_a_certificate_error(lictor: Mesh, folder: Path) -> None:
    need("nginx")
    with site(folder) as port:
        register(lictor, "shop", "127.0.0.1", port)
        services = [{"Name": "shop", "CAFile": str(folder / "ca.pem"), "SNI": "shop.example"}]
        lictor.api().put("/v1/config", {"Kind": "terminating-gateway", "Name": "out", "Services": services})
        with running([sys.executable, "-m", "cli", "gateway", "out"], env=lictor.environment()):
            lictor.stand("buyer", "buyer-1", upstreams="shop")
            lictor.lictor("intentions", "create", "buyer", "shop")

            def why() -> str:
                return " ".join(lictor.lictor("why", "buyer", "shop", may_fail=True).stdout.split())

            wait_until(lambda: "its certificate is not for shop.example" in why(), explain=why)
            assert "it is for localhost" in why()


def test_why_names_the_hosts_that_are_excluded_from_a_wildcard(lictor: Mesh) -> None:
    for name, host in (("sites", "*.sites.localhost"), ("pay", "pay.sites.localhost")):
        destination = {"Addresses": [host], "Port": 443}
        lictor.api().put("/v1/config", {"Kind": "service-defaults", "Name": name, "Destination": destination})
    lictor.api().put("/v1/config", {"Kind": "terminating-gateway", "Name": "wide", "Services": [{"Name": "sites"}]})
    with running([sys.executable, "-m", "cli", "gateway", "wide"], env=lictor.environment()):
        lictor.stand("reader", "reader-1", upstreams="sites")
        lictor.lictor("intentions", "create", "reader", "sites")

        def why() -> str:
            return " ".join(lictor.lictor("why", "reader", "sites", may_fail=True).stdout.split())

        wait_until(lambda: "deny pay.sites.localhost (pay)" in why(), explain=why)
        lictor.lictor("intentions", "create", "reader", "pay")
        assert "nothing is blocking" in why()
