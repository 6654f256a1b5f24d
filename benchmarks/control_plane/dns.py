"""Measure one agent's DNS over UDP: query rate, CPU per response, and memory. Needs dnsperf.

python -m benchmarks.control_plane.dns [--seconds 5] [--services 200] [--instances 10]
"""

import argparse
import asyncio
import re
import subprocess
import tempfile
from pathlib import Path

import aiohttp
import psutil

from benchmarks.support import results
from benchmarks.support.cpu_time import cpu_s
from tests.support.nodes.processes import mesh


async def register(address: str, services: int, instances: int) -> None:
    """Put the services into the catalog, on nodes without an agent."""
    async with aiohttp.ClientSession() as session:
        for node in range(instances):
            rows = [
                {"Node": f"host-{node}", "Address": f"10.0.0.{node + 1}", "Service": {"Service": f"s{n}", "Port": 80}}
                for n in range(services)
            ]
            for row in rows:
                async with session.put(f"http://{address}/v1/catalog/register", json=row) as answer:
                    answer.raise_for_status()


def questions(services: int, instances: int) -> str:
    """Return a mix of queries in dnsperf's format: addresses, services, nodes and nonexistent names."""
    lines = [f"s{n}.service.consul A\ns{n}.service.consul SRV\ns{n}.service.consul AAAA" for n in range(services)]
    lines += [f"host-{n % instances}.node.consul A\nnone-{n}.service.consul A" for n in range(services // 2)]
    return "\n".join(lines) + "\n"


def ask(port: int, file: Path, seconds: int, agent: psutil.Process) -> tuple[float, float]:
    """Send an agent the queries in a file; return responses per second and CPU microseconds per response."""
    before = cpu_s([agent.pid])
    command = ["dnsperf", "-s", "127.0.0.1", "-p", str(port), "-d", str(file), "-l", str(seconds), "-e"]
    said = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    (rate,) = re.findall(r"Queries per second:\s+([\d.]+)", said)
    (done,) = re.findall(r"Queries completed:\s+(\d+)", said)
    return float(rate), (cpu_s([agent.pid]) - before) / int(done) * 1e6


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=5)
    parser.add_argument("--services", type=int, default=200)
    parser.add_argument("--instances", type=int, default=10)
    results.add_option(parser)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, mesh(Path(folder)) as cluster:
        asyncio.run(register(cluster.hosts[0].removeprefix("http://"), args.services, args.instances))
        file = Path(folder) / "questions"
        file.write_text(questions(args.services, args.instances))
        port = cluster.layout.load().node("client-1").dns_port
        agent = psutil.Process(cluster.status()["client-1"].pid)
        figures = {}
        for run in ("first", "again"):
            rate, cpu_us = ask(port, file, args.seconds, agent)
            print(f"{run}: {rate:,.0f} answers/s, {cpu_us:.0f} CPU-µs each, {agent.memory_info().rss >> 20} MiB")
            figures[f"{run}, CPU µs"] = cpu_us
    results.save(args.result, results.of_lictor(figures))


if __name__ == "__main__":
    main()
