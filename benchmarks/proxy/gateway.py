"""Compare ingress gateways: TLS termination for clients, mTLS to the service, in one run on one machine.

    python -m benchmarks.proxy.gateway [--limit 40] [--only nginx,haproxy,envoy,traefik,lictor]

Each gateway has one process or thread, serves the same certificate and issues session tickets. The service speaks
HTTP/1.1 behind a proxy that requires a client certificate: a sidecar for Lictor, an Envoy for Envoy, a HAProxy for
the others. The CPU time is that of the gateway alone. Needs what :mod:`benchmarks.proxy.data_plane` needs, and
Traefik, which ``TRAEFIK_PROGRAM`` names.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import msgspec

from benchmarks.proxy import data_plane_envoy as envoys
from benchmarks.proxy import data_plane_haproxy as haproxies
from benchmarks.proxy import data_plane_lictor as sidecars
from benchmarks.proxy import loads
from benchmarks.proxy.data_plane import HTTP, Target, free_port, running, wait_for_response
from benchmarks.support import turns
from raftstate.model.proxy.sidecar import Endpoint, ListenerCertificate
from raftstate.model.rows.intention import Intention
from tests.support.gateways.ingress import certificate_for, https, listener_upstream, to_all
from tests.support.trust.certs import TestCA

CERTIFICATE: ListenerCertificate = certificate_for("127.0.0.1")
LOADS = {kind: loads.Load(kind, tls=True) for kind in ("connections", "requests", "http2")}


def lictor(directory: Path, ca: TestCA, app_port: int) -> Target:
    """Return Lictor's gateway."""
    public, own, port = free_port(), free_port(), free_port()
    intention = Intention(source_name="edge", destination_name="backend", action="allow")
    endpoint = Endpoint("n", "127.0.0.1", public, "backend", "backend-1")
    routes = {("http-route", "all"): to_all("backend")}
    listener = listener_upstream(port, routes, {"backend": endpoint}, https(CERTIFICATE))
    specs = {
        "backend": (public, sidecars.first_update(ca, intention, HTTP, "backend", public, app_port, ())),
        "edge": (own, sidecars.first_update(ca, intention, HTTP, "edge", own, 0, (listener,))),
    }
    processes = []
    for name, (at, update) in specs.items():
        path = directory / f"gateway-{name}.json"
        path.write_bytes(msgspec.json.encode(sidecars.Spec(at, (), update)))
        command = [sys.executable, "-m", "benchmarks.proxy.data_plane_lictor", str(path)]
        processes.append(subprocess.Popen(command, cwd=sidecars.ROOT))
    return Target("gateway-lictor", port, processes[1:], HTTP, beside=processes[:1])


def envoy(directory: Path, ca: TestCA, app_port: int) -> Target:
    """Return an Envoy as a gateway."""
    public, port = free_port(), free_port()
    called = envoys.start(directory, "gateway-called", envoys.inbound(ca, public, app_port, HTTP))
    config = envoys.outbound(ca, port, public, HTTP)
    (chain,) = config["static_resources"]["listeners"][0]["filter_chains"]
    certificate = {
        "certificate_chain": {"inline_string": CERTIFICATE.certificate},
        "private_key": {"inline_string": CERTIFICATE.private_key},
    }
    chain["transport_socket"] = {
        "name": "envoy.transport_sockets.tls",
        "typed_config": {
            "@type": envoys.TYPE + "extensions.transport_sockets.tls.v3.DownstreamTlsContext",
            "common_tls_context": {"tls_certificates": [certificate], "alpn_protocols": ["h2", "http/1.1"]},
        },
    }
    return Target("gateway-envoy", port, [envoys.start(directory, "gateway", config)], HTTP, beside=[called])


def _called_haproxy(
    directory: Path, ca: TestCA, app_port: int, name: str
) -> tuple[int, list[subprocess.Popen[bytes]]]:
    """Start a HAProxy that allows ``web`` to reach the app, and return its port. The pair's other proxy is unused."""
    public = free_port()
    (directory / "certificate.pem").write_text(CERTIFICATE.certificate + CERTIFICATE.private_key)
    return public, haproxies.start(directory, ca, app_port, (public, free_port()), name, HTTP, tls=True)


def haproxy(directory: Path, ca: TestCA, app_port: int) -> Target:
    """Return a HAProxy as a gateway."""
    public, called = _called_haproxy(directory, ca, app_port, "haproxy-called")
    port, path = free_port(), directory / "gateway.cfg"
    path.write_text(
        f"""{haproxies.COMMON.format(mode="http").replace(" no-tls-tickets", "")}
    http-reuse always
listen gateway
    bind 127.0.0.1:{port} ssl crt {directory}/certificate.pem alpn h2,http/1.1
    option forwardfor
    server peer 127.0.0.1:{public} ssl crt {directory}/web.pem ca-file {directory}/ca.pem verify required
"""
    )
    process = subprocess.Popen(["haproxy", "-f", str(path), "-db"])
    return Target("gateway-haproxy", port, [process], HTTP, beside=called)


def nginx(directory: Path, ca: TestCA, app_port: int) -> Target:
    """Return an nginx as a gateway."""
    public, called = _called_haproxy(directory, ca, app_port, "nginx-called")
    port, path = free_port(), directory / "gateway.conf"
    temporary = "\n".join(
        f"{kind}_temp_path {directory}/gateway-{kind};"
        for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    path.write_text(
        f"""
worker_processes 1; daemon off; pid {directory}/gateway.pid; error_log /dev/null;
events {{ worker_connections 20000; }}
http {{
    access_log off; keepalive_requests 100000000; {temporary}
    upstream peer {{ server 127.0.0.1:{public}; keepalive 128; keepalive_requests 100000000; }}
    server {{
        listen 127.0.0.1:{port} ssl http2 backlog=4096;
        ssl_certificate {directory}/certificate.pem; ssl_certificate_key {directory}/certificate.pem;
        ssl_protocols TLSv1.2 TLSv1.3;
        location / {{
            proxy_pass https://peer; proxy_http_version 1.1; proxy_set_header Connection "";
            proxy_set_header X-Forwarded-For $remote_addr;
            proxy_ssl_certificate {directory}/web.pem; proxy_ssl_certificate_key {directory}/web.pem;
            proxy_ssl_trusted_certificate {directory}/ca.pem; proxy_ssl_verify on; proxy_ssl_name backend;
            proxy_ssl_protocols TLSv1.3;
        }}
    }}
}}
"""
    )
    process = subprocess.Popen(["nginx", "-c", str(path), "-e", "/dev/null"])
    return Target("gateway-nginx", port, [process], HTTP, beside=called)


def traefik(directory: Path, ca: TestCA, app_port: int) -> Target:
    """Return a Traefik as a gateway."""
    public, called = _called_haproxy(directory, ca, app_port, "traefik-called")
    port, path, routes = free_port(), directory / "traefik.yml", directory / "traefik-routes.yml"
    static = {
        "entryPoints": {"gateway": {"address": f"127.0.0.1:{port}"}},
        "providers": {"file": {"filename": str(routes), "watch": False}},
        "global": {"checkNewVersion": False, "sendAnonymousUsage": False},
        "log": {"level": "ERROR"},
    }
    certificate, own = f"{directory}/certificate.pem", f"{directory}/web.pem"
    mesh = {
        "insecureSkipVerify": True,  # of names alone: the URI is verified, with its chain
        "peerCertURI": ca.leaf("backend").service_uri,
        "rootCAs": [f"{directory}/ca.pem"],
        "certificates": [{"certFile": own, "keyFile": own}],
        "maxIdleConnsPerHost": 128,
    }
    to_app = {"serversTransport": "mesh", "servers": [{"url": f"https://127.0.0.1:{public}"}]}
    dynamic = {
        "tls": {"stores": {"default": {"defaultCertificate": {"certFile": certificate, "keyFile": certificate}}}},
        "http": {
            "routers": {"all": {"rule": "PathPrefix(`/`)", "service": "app", "tls": {}}},
            "services": {"app": {"loadBalancer": to_app}},
            "serversTransports": {"mesh": mesh},
        },
    }
    path.write_text(json.dumps(static))
    routes.write_text(json.dumps(dynamic))
    command = [os.environ.get("TRAEFIK_PROGRAM", "traefik"), f"--configFile={path}"]
    process = subprocess.Popen(command, env={**os.environ, "GOMAXPROCS": "1"}, cwd=directory)
    return Target("gateway-traefik", port, [process], HTTP, beside=called)


MAKERS: dict[str, Callable[[Path, TestCA, int], Target]] = {
    "nginx": nginx,
    "haproxy": haproxy,
    "envoy": envoy,
    "traefik": traefik,
    "lictor": lictor,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    turns.add_option(parser)
    parser.add_argument("--only", default=",".join(MAKERS))
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as name,
        running(Path(name), options.only.split(","), makers=MAKERS) as targets,
    ):
        for target in targets:
            wait_for_response(f"https://127.0.0.1:{target.port}/")
        pairs = [("gateway-lictor", target.name) for target in targets if target.name != "gateway-lictor"]
        loads.compare(targets, LOADS, pairs, options.limit)


if __name__ == "__main__":
    main()
