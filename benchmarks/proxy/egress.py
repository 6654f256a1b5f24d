"""Compare egress through a sidecar and a terminating gateway with a pair of Envoys.

    python -m benchmarks.proxy.egress [--limit 40] [--only envoy-http,lictor-http,envoy,lictor]

Both send plaintext calls over mTLS to the gateway, which checks an intention and originates TLS to an external nginx.
With ``-http`` it authorizes each request by method and path. The CPU time is that of both proxies. Needs what
:mod:`benchmarks.proxy.data_plane` needs.
"""

import argparse
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec

from benchmarks.proxy import data_plane_envoy as envoys
from benchmarks.proxy import data_plane_lictor as sidecars
from benchmarks.proxy import loads
from benchmarks.proxy.data_plane import (
    HTTP,
    TCP,
    Target,
    free_port,
    peers,
    running,
    wait_for,
    wait_for_response,
)
from benchmarks.support import results, traffic, turns
from raftstate.model.proxy.external import ExternalEndpoint, ExternalService, ExternalTls
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpstream
from raftstate.model.rows.intention import HTTPMatch, Intention, Permission
from tests.support.gateways.ingress import certificate_for
from tests.support.trust.certs import TestCA

CERTIFICATE = certificate_for("127.0.0.1")


def external_service(directory: Path) -> tuple[int, subprocess.Popen[bytes]]:
    """Start the external service; return its port."""
    port, path = free_port(), directory / f"outside-{time.monotonic_ns()}.conf"
    (directory / "outside.pem").write_text(CERTIFICATE.certificate + CERTIFICATE.private_key)
    path.write_text(
        f"""
worker_processes 1; daemon off; pid {path}.pid; error_log /dev/null;
events {{ worker_connections 20000; }}
http {{
    access_log off; keepalive_requests 100000000;
    client_body_temp_path {directory}/o1; proxy_temp_path {directory}/o2; fastcgi_temp_path {directory}/o3;
    uwsgi_temp_path {directory}/o4; scgi_temp_path {directory}/o5;
    server {{
        listen 127.0.0.1:{port} ssl backlog=4096; ssl_protocols TLSv1.3;
        ssl_certificate {directory}/outside.pem; ssl_certificate_key {directory}/outside.pem;
        {traffic.NGINX_LOCATIONS}
    }}
}}
"""
    )
    process = subprocess.Popen(["nginx", "-c", str(path), "-e", "/dev/null"])
    wait_for(port)
    return port, process


def lictor(directory: Path, ca: TestCA, _: int, *, protocol: str) -> Target:
    """Return a sidecar and a terminating gateway."""
    port, server = external_service(directory)
    public, own, upstream = free_port(), free_port(), free_port()
    (directory / "outside-ca.pem").write_text(CERTIFICATE.certificate)
    intention = Intention(source_name="web", destination_name="backend", action="allow")
    if protocol == HTTP:
        allowed = Permission("allow", HTTPMatch(path_prefix="/", methods=("GET",)))
        intention = msgspec.structs.replace(intention, action="", permissions=(allowed,))
    service = ExternalService(
        "backend",
        protocol,
        endpoints=(ExternalEndpoint("127.0.0.1", port),),
        tls=ExternalTls(ca_file=f"{directory}/outside-ca.pem"),
        intentions=(intention,),
    )
    gateway = sidecars.first_update(ca, intention, TCP, "egress", public, 0, ())
    gateway = msgspec.structs.replace(gateway, external=(service,))
    endpoint = Endpoint("n", "127.0.0.1", public, "backend", "egress-1", gateway="egress")
    spec = SidecarUpstream("backend", "backend", "127.0.0.1", upstream, protocol, endpoints=(endpoint,))
    caller = sidecars.first_update(ca, intention, protocol, "web", own, 0, (spec,))
    specs = {
        "egress": sidecars.Spec(public, (), gateway),
        "web": sidecars.Spec(own, (("backend", "127.0.0.1", upstream),), caller),
    }
    processes = []
    for name, one in specs.items():
        path = directory / f"egress-{protocol}-{name}.json"
        path.write_bytes(msgspec.json.encode(one))
        command = [sys.executable, "-m", "benchmarks.proxy.data_plane_lictor", str(path)]
        processes.append(subprocess.Popen(command, cwd=sidecars.ROOT))
    return Target(_name("lictor", protocol), upstream, processes, protocol, beside=[server])


def envoy(directory: Path, ca: TestCA, _: int, *, protocol: str) -> Target:
    """Return a pair of Envoys, of which the second originates TLS to the server."""
    port, server = external_service(directory)
    public, upstream = free_port(), free_port()
    config = envoys.inbound(ca, public, port, protocol)
    context = {
        "@type": envoys.TYPE + "extensions.transport_sockets.tls.v3.UpstreamTlsContext",
        "common_tls_context": {
            "tls_params": {"tls_maximum_protocol_version": "TLSv1_3"},
            "validation_context": {
                "trusted_ca": {"inline_string": CERTIFICATE.certificate},
                "match_typed_subject_alt_names": [{"san_type": "IP_ADDRESS", "matcher": {"exact": "127.0.0.1"}}],
            },
        },
    }
    (cluster,) = config["static_resources"]["clusters"]
    cluster["transport_socket"] = {"name": "envoy.transport_sockets.tls", "typed_config": context}
    processes = [
        envoys.start(directory, f"egress-{protocol}-gateway", config),
        envoys.start(directory, f"egress-{protocol}-caller", envoys.outbound(ca, upstream, public, protocol)),
    ]
    return Target(_name("envoy", protocol), upstream, processes, protocol, beside=[server])


def _name(product: str, protocol: str) -> str:
    return product if protocol == TCP else f"{product}-{protocol}"


MAKERS: dict[str, Callable[..., Target]] = {
    "envoy-http": partial(envoy, protocol=HTTP),
    "lictor-http": partial(lictor, protocol=HTTP),
    "envoy": partial(envoy, protocol=TCP),
    "lictor": partial(lictor, protocol=TCP),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    turns.add_option(parser)
    parser.add_argument("--only", default=",".join(MAKERS))
    results.add_option(parser)
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as name,
        running(Path(name), options.only.split(","), makers=MAKERS) as targets,
    ):
        for target in targets:
            wait_for_response(f"http://127.0.0.1:{target.port}/")
        figures = loads.compare(targets, loads.CALLS, loads.BESIDE_ENVOY, options.limit)
    results.save(options.result, figures, **peers(options.only.split(",")))


if __name__ == "__main__":
    main()
