"""What two sidecars add to an HTTP call at 1,000 requests a second, beside two HAProxies and a direct call.

    python -m benchmarks.proxy.low_rate [--limit 40]

The proxies and requests are those of :mod:`benchmarks.proxy.http_proxy`. At this rate, each process sleeps between
calls, so nothing is batched, and every hop must wake a process. Needs nginx and haproxy.
"""

import argparse
import itertools
import os
import tempfile
import time
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from benchmarks.proxy import data_plane, http_proxy
from benchmarks.proxy.data_plane import HTTP, Target
from benchmarks.proxy.data_plane_lictor import ROOT
from benchmarks.support import results, traffic, turns
from benchmarks.support.http_clients import Clients

INTERVAL_S = 0.001
TURN_REQUESTS = 200
DIRECT = "direct"


def _send_on_schedule(client: Clients) -> list[float]:
    """Return a turn's latencies. A request that is held up by the previous one has that wait added."""
    latencies_s = []
    started_at = time.perf_counter()
    for number in range(TURN_REQUESTS):
        pause_s = started_at + number * INTERVAL_S - time.perf_counter()
        if pause_s > 0:
            time.sleep(pause_s)
        (latency_s,) = client.send(1)
        latencies_s.append(latency_s + max(0, -pause_s))
    return latencies_s


def _side(stack: ExitStack, target: Target) -> turns.Side:
    requests = itertools.cycle([request.http1(close=False) for request in traffic.requests("typical")])
    client = stack.enter_context(closing(Clients(("127.0.0.1", target.port), requests, 1)))
    return turns.Meter(target.pids(), partial(_send_on_schedule, client))


def _figures(columns: dict[str, float]) -> results.Figures:
    """Return a row for each measure. For latencies, a product's column has what it adds to the direct call."""
    figures: results.Figures = {"all": columns}
    for measure in (turns.MEDIAN, turns.P99):
        direct_ms = columns[f"{DIRECT} {measure}"]
        added = {name: 1e3 * (columns[f"{name} {measure}"] - direct_ms) for name in ("Lictor", "HAProxy")}
        figures[measure] = {DIRECT: 1e3 * direct_ms, **added}
    figures[turns.CPU] = {name: columns[f"{name} {turns.CPU}"] for name in ("Lictor", "HAProxy")}
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    turns.add_option(parser)
    results.add_option(parser)
    options = parser.parse_args()
    os.environ["OPENSSL_CONF"] = os.devnull
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        ports, server = data_plane.nginx(directory)
        stack.callback(http_proxy.stop, server)
        targets = [
            http_proxy.lictor(stack, "Lictor", ROOT, ports[HTTP]).pair,
            http_proxy.haproxy(stack, directory, ports[HTTP]).pair,
            Target(DIRECT, ports[HTTP], [server]),
        ]
        for target in targets:
            data_plane.wait_for_response(f"http://127.0.0.1:{target.port}/")
        sides = {target.name: _side(stack, target) for target in targets}
        measures = (turns.MEDIAN, turns.P99, turns.CPU)
        columns = turns.compare("1,000 requests a second", sides, [("Lictor", "HAProxy")], options.limit, measures)
    results.save(options.result, _figures(columns), HAProxy="haproxy")


if __name__ == "__main__":
    main()
