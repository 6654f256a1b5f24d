"""Measure reads in another datacenter, and what watchers of one remote service cost its servers.

python -m benchmarks.federation [--reads 2000] [--watchers 1000] [--consul PATH]

Both datacenters run on loopback, the second at 127.0.0.2. The difference between a remote and a local read is
therefore the overhead on top of the network's round trips.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import aiohttp

from benchmarks.cpu_time import cpu_s
from proxy.net.descriptors import raise_limit
from tests.support.ports import free_ports

KEY = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="
SERVICE = "/v1/health/service/web"
SETTLE_S = 2.0
"""How long the watchers get to reach the server."""


@contextmanager
def server(program: Sequence[str], directory: Path, number: int, join: str = "") -> Iterator[tuple[str, str, int]]:
    """Run the only server of a datacenter; yield its URL, its WAN address and its pid."""
    http, rpc, lan, wan = free_ports(4)
    command = [
        *program, "agent", "-server", "-bootstrap", f"-node=server-{number}", f"-datacenter=dc{number}",
        f"-bind=127.0.0.{number}", f"-encrypt={KEY}", f"-data-dir={directory / str(number)}", "-dns-port=-1",
        f"-http-port={http}", f"-server-port={rpc}", f"-serf-lan-port={lan}", f"-serf-wan-port={wan}",
        "-hcl=limits { http_max_conns_per_client = 10000 }", *([f"-retry-join-wan={join}"] if join else []),
        "-retry-interval-wan=1s",
    ]  # fmt: skip
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield f"http://127.0.0.1:{http}", f"127.0.0.{number}:{wan}", process.pid
        finally:
            process.kill()


async def register(session: aiohttp.ClientSession, url: str, port: int) -> None:
    """Register or change the service, waiting for the datacenter to accept writes."""
    row = {"Node": "host", "Address": "192.0.2.1", "Service": {"Service": "web", "Port": port}}
    async with asyncio.timeout(60):
        while True:
            with suppress(aiohttp.ClientError):
                async with session.put(url, json=row):
                    return
            await asyncio.sleep(0.2)


async def get(session: aiohttp.ClientSession, url: str) -> str:
    """Read a URL; return its index."""
    async with session.get(url) as response:
        await response.read()
        return response.headers["X-Consul-Index"]


async def read_costs(session: aiohttp.ClientSession, url: str, reads: int, pids: list[int]) -> str:
    """Return the latency of sequential reads, and the CPU time that each takes on both servers together."""
    samples, started_cpu_s = [], cpu_s(pids)
    for _ in range(reads):
        started_s = time.perf_counter()
        await get(session, url)
        samples.append(time.perf_counter() - started_s)
    cpu_ms = (cpu_s(pids) - started_cpu_s) / reads * 1000
    median_ms, fastest_ms = statistics.median(samples) * 1000, min(samples) * 1000
    return f"median {median_ms:.2f} ms, fastest {fastest_ms:.2f} ms, {cpu_ms:.2f} CPU-ms"


async def remote_calls(session: aiohttp.ClientSession, url: str) -> int:
    """Return how many calls and streams a Lictor server has received from other datacenters."""
    async with session.get(f"{url}/v1/agent/metrics?format=prometheus") as response:
        counts = re.findall(r'^lictor_rpc_requests_total\{.*"remote.*\} (\d+)', await response.text(), re.MULTILINE)
    return sum(map(int, counts))


async def measure(name: str, near: str, far: str, pids: list[int], args: argparse.Namespace) -> None:
    """Print one product's results."""
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), raise_for_status=True) as session:
        await register(session, f"{near}/v1/catalog/register", 80)
        await register(session, f"{near}/v1/catalog/register?dc=dc2", 80)
        remote = f"{near}{SERVICE}?dc=dc2"
        for kind, url in (("local", near + SERVICE), ("remote", remote)):
            print(f"{name}: {kind} read: {await read_costs(session, url, args.reads, pids)}")

        index = await get(session, remote)
        calls, started_cpu_s = await remote_calls(session, far) if name == "Lictor" else 0, cpu_s(pids[1:])
        urls = (f"{remote}&index={index}&wait={100 + number}s" for number in range(args.watchers))
        watchers = asyncio.gather(*(get(session, url) for url in urls))
        await asyncio.sleep(SETTLE_S)
        await register(session, f"{far}/v1/catalog/register", 81)
        assert index not in await watchers
        cost = f"{(cpu_s(pids[1:]) - started_cpu_s) * 1000:.0f} CPU-ms on the remote server"
        if name == "Lictor":
            cost += f"; calls over the link: {await remote_calls(session, far) - calls}"
        print(f"{name}: one change for {args.watchers:,} watchers: {cost}")


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--reads", type=int, default=2000)
    parser.add_argument("--watchers", type=int, default=1000)
    parser.add_argument("--consul", help="also measure this Consul binary")
    args = parser.parse_args()
    raise_limit()
    programs = {"Lictor": [sys.executable, "-P", "-m", "cli"]} | ({"Consul": [args.consul]} if args.consul else {})
    for name, program in programs.items():
        with (
            tempfile.TemporaryDirectory() as folder,
            server(program, Path(folder), 1) as (near, wan, near_pid),
            server(program, Path(folder), 2, wan) as (far, _, far_pid),
        ):
            asyncio.run(measure(name, near, far, [near_pid, far_pid], args))


if __name__ == "__main__":
    main()
