"""Measure what an open web UI costs an agent with many sidecars.

    python -m benchmarks.control_plane.watching [--sidecars 100] [--seconds 30]

Each sidecar is a connection that reports calls from three services, one of which keeps calling. The web UI is
simulated by polling ``/v1/mesh/traffic`` continuously. The agent is also the server (``agent -dev``), so its CPU
time, shown as a fraction of a core, covers everything between the sidecars and the UI.
"""

import argparse
import asyncio
import contextlib
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import aiohttp
import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from cli.api.client import Api
from node.processes.sidecar.agent_stream import agent_endpoint
from node.processes.sidecar.startup import RetryingApi
from proxy.config.configuration import Configuration
from proxy.control.stream import UpdateStream
from proxy.control.traffic_reports import TrafficReports
from proxy.roles.report import ProxyReport
from raftstate.model.proxy.traffic import CallerCounts, Tap, TappedCall
from tests.support.ports import free_ports

CALLERS = ("web", "mobile", "batch")
SETTLE_S, READY_S = 10.0, 60.0


class Counts:
    """The counters of one sidecar."""

    config = Configuration()
    has_old_tls = False

    def report(self) -> ProxyReport:
        """Return the counts by calling service."""
        now = time.time()
        busy = CallerCounts(CALLERS[0], "http", int(now * 100), 7, 0, 3, (0, 5, int(now * 100)), now)
        return ProxyReport(traffic=(busy, *(CallerCounts(name, "http", 1000, last_call=1.0) for name in CALLERS[1:])))

    def take_breakdown(self) -> tuple[()]:
        """Return no outbound calls."""
        return ()

    def take_demands(self) -> tuple[()]:
        """Return no demand for a rate limit."""
        return ()

    def providers_to_refresh(self) -> tuple[()]:
        """Return no JWT key that is missing."""
        return ()

    def tap(self, taps: Sequence[Tap], take: Callable[[TappedCall], None]) -> None:
        """Pass no calls."""


async def sidecar(api: Api, number: int) -> None:
    """Register a service and its sidecar, and follow the stream indefinitely."""
    name = f"service-{number}"
    definition = {
        "ID": f"{name}-proxy",
        "Name": f"{name}-proxy",
        "Kind": "connect-proxy",
        "Port": 30_000 + number,
        "Proxy": {"DestinationServiceName": name, "DestinationServiceID": name, "LocalServicePort": 40_000 + number},
    }
    await asyncio.to_thread(api.put, "/v1/agent/service/register", {"Name": name, "Port": 40_000 + number})
    traffic = TrafficReports(Counts(), time.time())  # type: ignore[arg-type]  # it stands in for a proxy
    trials = Mock(close=AsyncMock(), outcomes=tuple)
    stream = UpdateStream(
        agent_endpoint(api), f"{name}-proxy", definition, traffic, trials, log=print, on_applied=lambda: None
    )
    await stream.open(60.0, lambda: None)
    try:
        async for _ in stream.updates():
            pass
    finally:
        await stream.close()


async def page(address: str) -> None:
    """Poll the traffic as the web UI does."""
    index = 0
    async with aiohttp.ClientSession() as session:
        while True:
            async with session.get(f"http://{address}/v1/mesh/traffic?index={index}") as answer:
                await answer.read()
                index = int(answer.headers["X-Consul-Index"])


async def measure(address: str, agent: psutil.Process, options: argparse.Namespace) -> None:
    """Print the agent's CPU use without the web UI, with it, and without it again."""
    running = [asyncio.create_task(sidecar(Api(address, wait_s=60.0), n)) for n in range(options.sidecars)]
    await asyncio.sleep(SETTLE_S + options.sidecars / 10)
    for open_page in (False, True, False, True):
        looking = asyncio.create_task(page(address)) if open_page else None
        await asyncio.sleep(SETTLE_S)
        began, before = time.monotonic(), sum(agent.cpu_times()[:2])
        await asyncio.sleep(options.seconds)
        share = (sum(agent.cpu_times()[:2]) - before) / (time.monotonic() - began)
        print(f"{'with a page' if open_page else 'without   '}  {share:6.2%} of a core", flush=True)
        if looking is not None:
            looking.cancel()
    for task in running:
        task.cancel()
    await asyncio.gather(*running, return_exceptions=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sidecars", type=int, default=100)
    parser.add_argument("--seconds", type=float, default=30)
    options = parser.parse_args()
    http, dns, server, grpc = free_ports(4)
    ports = f"ports {{ http = {http} dns = {dns} server = {server} grpc = {grpc} }}"
    with tempfile.TemporaryFile() as log:
        command = [sys.executable, "-P", "-m", "cli", "agent", "-dev", "-hcl", ports]
        with subprocess.Popen(command, stdout=log, stderr=log) as process:
            try:
                with contextlib.suppress(KeyboardInterrupt):
                    address = f"127.0.0.1:{http}"
                    RetryingApi(address, retry_for_s=READY_S).get("/v1/agent/services")
                    asyncio.run(measure(address, psutil.Process(process.pid), options))
            finally:
                process.terminate()


if __name__ == "__main__":
    main()
