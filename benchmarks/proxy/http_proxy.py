"""CPU per HTTP request of real ``lictor`` processes and of HAProxy, interleaved in one run.

    python -m benchmarks.proxy.http_proxy [--seconds 3] [--rounds 5] [--mix typical|heavy] [--only pair,gateway,…]

    pair      a client's sidecar and the service's sidecar, HTTP/1.1
    gateway   a gateway that terminates TLS and the service's sidecar, HTTP/1.1 clients
    http2     the same with HTTP/2 clients
    tls       the same with a new TLS connection for each request
    resumed   the same with new connections that resume a TLS session

Both products use one thread per proxy and mTLS between the proxies, and authorize each request by the caller's
identity, the method and the path. The service is an nginx that speaks HTTP/1.1. The CPU time is that of both proxies,
in user and kernel mode. Lictor's are configured by an agent, whose time is not counted.

``--checkout FOLDER`` adds the proxies of another checkout. ``--perf FILE`` records this checkout's with ``perf``.
Needs nginx, haproxy and wrk.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.proxy import data_plane, gateway
from benchmarks.proxy.data_plane import HTTP, Target, free_port, wait_for
from benchmarks.proxy.data_plane_lictor import ROOT
from benchmarks.support import results, traffic, traffic_http2
from benchmarks.support.cpu_time import cpu_s
from cli.api.client import Api
from tests.support.trust.certs import TestCA

PROFILE_S = 8
SAMPLE_S = 0.1


class Product(NamedTuple):
    """The two paths to the service."""

    name: str
    pair: Target
    gateway: Target
    app_port: int


class Sample(NamedTuple):
    """The state at one moment."""

    at: float
    requests: int
    """Counted by the service."""
    cpu_s: float


def _sample(app: HTTPConnection, pids: list[int]) -> Sample:
    app.request("GET", "/status")
    counters = app.getresponse().read().splitlines()[2]
    return Sample(time.monotonic(), int(counters.split()[2]), cpu_s(pids))


class Case(NamedTuple):
    """A row of the table."""

    title: str
    by_gateway: bool
    client: Callable[[str, float, str], traffic.Result]

    def target(self, product: Product) -> Target:
        return product.gateway if self.by_gateway else product.pair

    def run(self, product: Product, seconds: float, mix: str) -> tuple[float, float]:
        """Return requests per second, and the CPU time per request in µs, in the steady part of a round.

        The start and end are excluded, because the client opens and aborts its connections then, and HAProxy needs a
        handshake with its peer for each one.
        """
        target = self.target(product)
        url, pids = f"{'https' if self.by_gateway else 'http'}://127.0.0.1:{target.port}/", target.pids()
        with ThreadPoolExecutor(1) as pool, contextlib.closing(HTTPConnection("127.0.0.1", product.app_port)) as app:
            samples = [_sample(app, pids)]
            client = pool.submit(self.client, url, seconds, mix)
            while wait([client], SAMPLE_S).not_done:
                samples.append(_sample(app, pids))
        total, before = client.result().requests, samples[0].requests
        steady = [one for at, one in enumerate(samples) if 0.2 < (one.requests - before - at) / total < 0.95]
        if len(steady) < 2:
            raise SystemExit(f"{product.name} served too few requests; use more --seconds")
        first, last = steady[0], steady[-1]
        requests = last.requests - first.requests - (len(steady) - 1)  # each sample is a request too
        return requests / (last.at - first.at), (last.cpu_s - first.cpu_s) / requests * 1e6


CASES = {
    "pair": Case("sidecar pair, HTTP/1.1", False, traffic.wrk),
    "gateway": Case("gateway and sidecar, HTTP/1.1 clients", True, traffic.wrk),
    "http2": Case("gateway and sidecar, HTTP/2 clients", True, traffic_http2.load),
    "tls": Case("gateway and sidecar, new TLS connections", True, traffic.handshakes),
    "resumed": Case("gateway and sidecar, resumed TLS connections", True, partial(traffic.wrk, close=True)),
}


def _stop(process: subprocess.Popen[bytes]) -> None:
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
        stack.callback(_stop, process)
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
    return Product(name, Target(name, upstream, [web, backend]), Target(name, listener, [edge, backend]), app_port)


def haproxy(stack: contextlib.ExitStack, directory: Path, app_port: int) -> Product:
    """Start a pair, and a gateway with the proxy behind it."""
    ca = TestCA()
    pair, edge = data_plane.haproxy(directory, ca, app_port, protocol=HTTP), gateway.haproxy(directory, ca, app_port)
    for process in (*pair.processes, *edge.processes, *edge.beside):
        stack.callback(_stop, process)
    return Product("HAProxy", pair, Target(edge.name, edge.port, [*edge.processes, *edge.beside]), app_port)


@contextlib.contextmanager
def _recording(path: Path, target: Target) -> Iterator[None]:
    pids = ",".join(map(str, target.pids()))
    with subprocess.Popen(["perf", "record", "-q", "-e", "cpu-clock", "-o", str(path), "-p", pids]) as perf:
        try:
            yield
        finally:
            perf.send_signal(signal.SIGINT)


def report(cases: Mapping[str, Case], products: Sequence[Product], options: argparse.Namespace) -> results.Figures:
    """Measure, and print the medians. A ratio is the median of the rounds' ratios, with their range."""
    rounds: dict[tuple[Case, str], list[tuple[float, float]]] = defaultdict(list)
    for number in range(options.rounds):
        for case in cases.values():
            for product in products[:: -1 if number % 2 else 1]:
                rounds[case, product.name].append(case.run(product, options.seconds, options.mix))
    print(
        f"| {options.mix} traffic | proxy | requests/s | CPU µs per request | CPU, HAProxy = 1 |\n" + "|---" * 5 + "|"
    )
    figures: results.Figures = defaultdict(dict)
    for name, case in cases.items():
        for product in products:
            rates, costs = zip(*rounds[case, product.name], strict=True)
            ratios = [cost / base for cost, (_, base) in zip(costs, rounds[case, "HAProxy"], strict=True)]
            ratio = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
            cells = f"{statistics.median(rates):,.0f} | {statistics.median(costs):.1f}"
            print(f"| {case.title} | {product.name} | {cells} | {'' if product.name == 'HAProxy' else ratio} |")
            row = figures[f"{name}, {options.mix}"]
            row[f"{product.name} requests/s"] = statistics.median(rates)
            row |= results.with_range(f"{product.name} CPU ratio", ratios)
    print(f"\n{data_plane.caption(options)}")
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--mix", choices=traffic.MIXES, default="typical")
    parser.add_argument("--only", default=",".join(CASES))
    parser.add_argument("--checkout", type=Path, action="append", default=[])
    parser.add_argument("--perf", type=Path, help="after the rounds, profile the first case")
    parser.set_defaults(apart=False)
    results.add_option(parser)
    options = parser.parse_args()
    cases = {name: CASES[name] for name in options.only.split(",")}
    os.environ["OPENSSL_CONF"] = os.devnull
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        ports, server = data_plane.nginx(directory)
        stack.callback(_stop, server)
        products = [haproxy(stack, directory, ports[HTTP]), lictor(stack, "Lictor", ROOT, ports[HTTP])]
        products += [lictor(stack, str(folder), folder.resolve(), ports[HTTP]) for folder in options.checkout]
        for product in products:
            data_plane.wait_for_response(f"http://127.0.0.1:{product.pair.port}/")
            data_plane.wait_for_response(f"https://127.0.0.1:{product.gateway.port}/")
            for case in cases.values():
                case.run(product, options.seconds, options.mix)  # warms up
        results.save(options.result, report(cases, products, options), HAProxy="haproxy")
        if options.perf:
            first = next(iter(cases.values()))
            with _recording(options.perf, first.target(products[1])):
                first.run(products[1], PROFILE_S, options.mix)


if __name__ == "__main__":
    main()
