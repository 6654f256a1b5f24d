"""CPU per HTTP request of real ``lictor`` processes and of HAProxy, interleaved in one run.

    python -m benchmarks.proxy.http_proxy [--limit 40] [--only pair,gateway,…]

    pair      a client's sidecar and the service's sidecar, HTTP/1.1
    heavy     the same with large requests
    gateway   a gateway that terminates TLS and the service's sidecar, HTTP/1.1 clients
    http2     the same with HTTP/2 clients
    tls       the same with a new TLS connection for each request

Both products use one thread per proxy and mTLS between the proxies, and authorize each request by the caller's
identity, the method and the path. The service is an nginx that speaks HTTP/1.1. The CPU time is that of both proxies,
in user and kernel mode. Lictor's are configured by an agent, whose time is not counted.

``--checkout FOLDER`` adds the proxies of another checkout. ``--perf FILE`` records this checkout's with ``perf``.
Needs nginx and haproxy.
"""

import argparse
import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.proxy import data_plane, gateway, loads
from benchmarks.proxy.data_plane import HTTP, Target, free_port, wait_for
from benchmarks.proxy.data_plane_lictor import ROOT
from benchmarks.support import results, turns
from cli.api.client import Api
from tests.support.trust.certs import TestCA

PROFILE_TURNS = 100


class Product(NamedTuple):
    """The two paths to the service."""

    pair: Target
    gateway: Target

    def target(self, load: loads.Load) -> Target:
        return self.gateway if load.tls else self.pair


CASES = {
    "pair": loads.Load("requests"),
    "heavy": loads.Load("requests", "heavy"),
    "gateway": loads.Load("requests", tls=True),
    "http2": loads.Load("http2", tls=True),
    "tls": loads.Load("connections", tls=True),
}


def stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    try:
        process.wait(10)
    except subprocess.TimeoutExpired:
        process.kill()


def _entries(directory: Path, port: int) -> list[dict[str, Any]]:
    """Return the configuration entries of a gateway on ``port``, and of the service behind it."""
    certificate, key = directory / "edge.pem", directory / "edge-key.pem"
    certificate.write_text(gateway.CERTIFICATE.certificate)
    key.write_text(gateway.CERTIFICATE.private_key)
    reference = {"Kind": "file-system-certificate", "Name": "edge"}
    listener = {"Name": "https", "Port": port, "Protocol": "http", "TLS": {"Certificates": [reference]}}
    rule = {"Matches": [{"Path": {"Match": "prefix", "Value": "/"}}], "Services": [{"Name": "backend"}]}
    permissions = [{"Action": "allow", "HTTP": {"PathPrefix": "/", "Methods": ["GET", "POST"]}}]
    sources = [{"Name": name, "Permissions": permissions} for name in ("web", "edge")]
    return [
        {"Kind": "service-defaults", "Name": "backend", "Protocol": "http"},
        {"Kind": "service-intentions", "Name": "backend", "Sources": sources},
        {**reference, "Certificate": str(certificate), "PrivateKey": str(key)},
        {"Kind": "api-gateway", "Name": "edge", "Listeners": [listener]},
        {"Kind": "http-route", "Name": "all", "Parents": [{"Name": "edge"}], "Rules": [rule]},
    ]


def lictor(stack: contextlib.ExitStack, name: str, checkout: Path, app_port: int) -> Product:
    """Start an agent, two sidecars and a gateway."""
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    api, upstream, listener = free_port(), free_port(), free_port()
    environment = {**os.environ, "LICTOR_HTTP_ADDR": f"127.0.0.1:{api}", "PYTHONPATH": str(checkout)}

    def start(words: str, *more: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "cli", *words.split(), *more]
        process = subprocess.Popen(command, cwd=directory, env=environment, stdout=subprocess.DEVNULL)
        stack.callback(stop, process)
        return process

    ports = {"http": api, "server": free_port(), "dns": -1, "grpc": -1}
    (directory / "agent.json").write_text(json.dumps({"ports": ports, "log_level": "error"}))
    start("agent -dev -config-file agent.json")
    wait_for(api)
    for entry in _entries(directory, listener):
        Api(f"127.0.0.1:{api}", wait_s=30).put("/v1/config", entry)
    sidecar = "connect proxy -listen 127.0.0.1:{} -service"
    backend = start(sidecar.format(free_port()), "backend", "-service-addr", f"127.0.0.1:{app_port}")
    web = start("connect proxy -service web -upstream", f"backend:{upstream}")
    edge = start("gateway edge -bind-address 127.0.0.1")
    return Product(Target(name, upstream, [web, backend]), Target(name, listener, [edge, backend]))


def haproxy(stack: contextlib.ExitStack, directory: Path, app_port: int) -> Product:
    """Start a pair, and a gateway with the proxy behind it."""
    ca = TestCA()
    pair, edge = data_plane.haproxy(directory, ca, app_port, protocol=HTTP), gateway.haproxy(directory, ca, app_port)
    for process in (*pair.processes, *edge.processes, *edge.beside):
        stack.callback(stop, process)
    return Product(
        Target("HAProxy", pair.port, pair.processes), Target("HAProxy", edge.port, [*edge.processes, *edge.beside])
    )


@contextlib.contextmanager
def _recording(path: Path, target: Target) -> Iterator[None]:
    pids = ",".join(map(str, target.pids()))
    with subprocess.Popen(["perf", "record", "-q", "-e", "cpu-clock", "-o", str(path), "-p", pids]) as perf:
        try:
            yield
        finally:
            perf.send_signal(signal.SIGINT)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    turns.add_option(parser)
    parser.add_argument("--only", default=",".join(CASES))
    parser.add_argument("--checkout", type=Path, action="append", default=[])
    parser.add_argument("--perf", type=Path, help="after the rounds, profile the first case")
    results.add_option(parser)
    options = parser.parse_args()
    cases = {name: CASES[name] for name in options.only.split(",")}
    os.environ["OPENSSL_CONF"] = os.devnull
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        ports, server = data_plane.nginx(directory)
        stack.callback(stop, server)
        products = [lictor(stack, "Lictor", ROOT, ports[HTTP]), haproxy(stack, directory, ports[HTTP])]
        products += [lictor(stack, str(folder), folder.resolve(), ports[HTTP]) for folder in options.checkout]
        for product in products:
            data_plane.wait_for_response(f"http://127.0.0.1:{product.pair.port}/")
            data_plane.wait_for_response(f"https://127.0.0.1:{product.gateway.port}/")
        figures: results.Figures = {}
        for row, load in cases.items():
            targets = [product.target(load) for product in products]
            figures |= loads.compare(targets, {row: load}, loads.first_against_others(targets), options.limit)
        results.save(options.result, figures, HAProxy="haproxy")
        if options.perf:
            load = next(iter(cases.values()))
            side = load.side(stack, products[0].target(load))
            with _recording(options.perf, products[0].target(load)):
                for _ in range(PROFILE_TURNS):
                    side()


if __name__ == "__main__":
    main()
