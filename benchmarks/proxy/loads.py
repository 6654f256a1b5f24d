"""The loads of the data plane's benchmarks, as sides of a comparison."""

import itertools
import ssl
import subprocess
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, closing
from functools import partial
from typing import NamedTuple, Protocol

from benchmarks.support import results, traffic, traffic_http2, turns
from benchmarks.support.http_clients import Clients

TURN_REQUESTS = 20
"""For each client."""
BULK_BYTES = 32 << 20


class Proxies(Protocol):
    """The processes whose CPU time counts, and the port at which they take calls."""

    name: str
    port: int
    protocol: str

    def pids(self) -> list[int]: ...


class Load(NamedTuple):
    """What the clients send."""

    kind: str
    """``requests``, ``http2``, ``connections`` (one for each request) or ``bulk`` (an operation is a megabyte)."""
    mix: str = "typical"
    tls: bool = False

    def side(self, stack: ExitStack, proxies: Proxies) -> turns.Side:
        """Return the clients of these proxies. The stack closes their connections."""
        return turns.Meter(proxies.pids(), self._work(stack, proxies))

    def _work(self, stack: ExitStack, proxies: Proxies) -> Callable[[], float | list[float]]:
        url = f"{'https' if self.tls else 'http'}://127.0.0.1:{proxies.port}/"
        if self.kind == "bulk":
            return partial(_download, f"{url}bulk")
        if "http2" in (self.kind, proxies.protocol):
            return stack.enter_context(closing(traffic_http2.Clients(url, self.mix))).send
        close = self.kind == "connections"
        requests = itertools.cycle([request.http1(close=close) for request in traffic.requests(self.mix)])
        tls = _unverified_tls() if self.tls else None
        clients = Clients(("127.0.0.1", proxies.port), requests, traffic.CONNECTIONS, tls)
        stack.callback(clients.close)
        return clients.send_and_close if close else partial(clients.send, TURN_REQUESTS)


PLAIN = {kind: Load(kind) for kind in ("requests", "connections", "bulk")}
CALLS = {kind: PLAIN[kind] for kind in ("requests", "connections")}
BESIDE_ENVOY = [("lictor-http", "envoy-http"), ("lictor", "envoy")]


def _unverified_tls() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _download(url: str) -> float:
    command = ["curl", "-fsS", "-o", "/dev/null", "-w", "%{size_download}", url]
    return int(subprocess.check_output(command)) / 1e6


def first_against_others(targets: Sequence[Proxies]) -> turns.Pairs:
    """Return the pairs that divide the first target by each other one."""
    return [(targets[0].name, other.name) for other in targets[1:]]


def compare(
    targets: Collection[Proxies], loads: Mapping[str, Load], pairs: turns.Pairs, limit_s: float
) -> results.Figures:
    """Measure and print a row for each load."""
    figures = {}
    for row, load in loads.items():
        with ExitStack() as stack:
            sides = {target.name: load.side(stack, target) for target in targets}
            figures[row] = turns.compare(row, sides, pairs, limit_s, also=[turns.RATE])
    return figures
