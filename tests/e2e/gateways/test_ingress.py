"""An ingress gateway as Consul's users start it, with a service that one command exposes."""

import socket
import ssl
import sys
import urllib.request

import pytest
from cryptography import x509

from cli.commands.demo.stage import app
from cli.errors import UserFacingError
from cli.local.cluster.ports import free_ports
from proxy.identity.ingress_tls import names_of
from tests.support.nodes.processes import Mesh, running
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow


def get(port: int, host: str) -> str:
    """Return the body for a host; empty where nobody answers with one."""
    request = urllib.request.Request(f"http://127.0.0.1:{port}/", headers={"Host": host})
    try:
        with urllib.request.urlopen(request, timeout=10) as answer:
            return str(answer.read().decode())
    except OSError:
        return ""


def get_safely(port: int, host: str, roots: str) -> str:
    """Return the answer of a server whose certificate is for the host and by one of these roots; else why there is
    none."""
    context = ssl.create_default_context(cadata=roots)
    try:
        with (
            socket.create_connection(("127.0.0.1", port), timeout=10) as plain,
            context.wrap_socket(plain, server_hostname=host) as secure,
            secure.makefile("rwb") as stream,
        ):
            stream.write(f"GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode())
            stream.flush()
            return str(stream.read().decode())
    except OSError as error:
        return f"{error}"


def test_a_service_is_exposed_by_one_command(lictor: Mesh) -> None:
    port, listener = free_ports(8080, 2)
    flags = ["-service", "shop", "-ingress-gateway", "front", "-port", str(listener), "-protocol", "http"]
    lictor.lictor("connect", "expose", *flags)
    gateway = ["connect", "envoy", "-gateway", "ingress", "-register", "-service", "front"]
    with running([sys.executable, app("echo_server")], env=lictor.environment({"PORT": str(port)})):
        lictor.stand("shop", "shop-1", port=port)
        command = [sys.executable, "-m", "cli", *gateway, "-address", f"127.0.0.1:{listener}"]
        with running([*command, "-http-addr", lictor.hosts[1]], env=lictor.environment()):
            wait_until(lambda: "Hello" in get(listener, "shop.ingress.consul"))
            assert get(listener, "shop.example") == ""
            lictor.lictor("connect", "expose", *flags, "-host", "shop.example")
            wait_until(lambda: "Hello" in get(listener, "shop.example"))
            (found,) = lictor.api().get("/v1/health/ingress/shop").json()
            assert (found["Service"]["Kind"], found["Service"]["Port"]) == ("ingress-gateway", listener)
            with pytest.raises(UserFacingError, match="exit code 1"):
                lictor.lictor("connect", "expose", *flags[:-1], "tcp")


def test_tls_listeners_present_a_mesh_certificate(lictor: Mesh) -> None:
    port, listener = free_ports(8080, 2)
    api = lictor.api()

    def serve(*hosts: str) -> None:
        services = [{"Name": "shop", "Hosts": hosts}]
        listeners = [{"Port": listener, "Protocol": "http", "Services": services}]
        api.put(
            "/v1/config",
            {"Kind": "ingress-gateway", "Name": "safe", "TLS": {"Enabled": True}, "Listeners": listeners},
        )

    serve("shop.example")
    lictor.lictor("intentions", "create", "safe", "shop")
    roots = api.get("/v1/connect/ca/roots?pem=true").text
    with running([sys.executable, app("echo_server")], env=lictor.environment({"PORT": str(port)})):
        lictor.stand("shop", "shop-1", port=port)
        command = [
            sys.executable,
            "-m",
            "cli",
            "connect",
            "envoy",
            "-gateway",
            "ingress",
            "-register",
            "-service",
            "safe",
        ]
        with running([*command, "-http-addr", lictor.hosts[1]], env=lictor.environment()):
            for hosts in (["shop.example"], ["shop.example", "*.new.example"], []):
                serve(*hosts)
                for host in hosts or ["shop.ingress.consul", "shop.ingress.dc1.consul"]:
                    name = host.replace("*", "a")
                    wait_until(
                        lambda name=name: "Hello" in get_safely(listener, name, roots),
                        explain=lambda name=name: get_safely(listener, name, roots),
                    )
            assert "CERTIFICATE_VERIFY_FAILED" in get_safely(listener, "other.example", roots)
    leaf = x509.load_pem_x509_certificates(api.get("/v1/agent/connect/ca/leaf/safe").json()["CertPEM"].encode())[0]
    assert names_of(leaf) == frozenset(), "only what runs as the gateway is shown to clients"
