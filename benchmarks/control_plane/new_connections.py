"""Measure how a busy leader serves clients that connect for each request, beside Consul.

    python -m benchmarks.control_plane.new_connections [--seconds 3] [--rounds 3] [--baseline PROGRAM]

Each system has three servers and one agent, with ACLs. All clients write at the leader.

- Arrivals: 400 clients a second connect, whether or not the earlier ones have a response. 64 others write without a
  pause on connections that they keep.
- Flood: 1,000 clients connect again as soon as they have a response. Four others keep their connections.

A session on the agent holds a lock throughout. The systems take turns, and each figure is the median of the rounds.
"""

import argparse
import asyncio
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import uvloop

from benchmarks.control_plane.overload_site import Api, Site
from benchmarks.support import results
from benchmarks.support.http_load import Result, put_request, run_load
from proxy.net.descriptors import raise_limit

ARRIVALS_PER_S = 400
WRITERS = 64
FLOODERS = 1000
BYSTANDERS = 4
KEYS = 512
TIMEOUT_S = 10.0


def _write(api: Api, number: int, connection: str = "keep-alive") -> bytes:
    request = put_request("localhost", f"/v1/kv/load/{number % KEYS}", b"%256d" % number)
    return request.replace(b"\r\n", f"\r\nX-Consul-Token: {api.token}\r\nConnection: {connection}\r\n".encode(), 1)


async def _write_once(api: Api, number: int) -> float:
    """Return the latency of a write on a new connection, or `TIMEOUT_S` if it fails."""
    started_at = time.perf_counter()
    try:
        async with asyncio.timeout(TIMEOUT_S):
            reader, writer = await asyncio.open_connection(api.host, api.port)
            with closing(writer):
                writer.write(_write(api, number, "close"))
                response = await reader.read()
    except OSError, TimeoutError:
        return TIMEOUT_S
    return time.perf_counter() - started_at if response.startswith(b"HTTP/1.1 200") else TIMEOUT_S


async def _keep_writing(api: Api, connections: int, seconds: float) -> Result:
    load = await run_load([(api.host, api.port)], partial(_write, api), connections=connections, seconds=seconds)
    if load.errors:
        raise RuntimeError(f"a write failed: {load.errors[0]}")
    return load


async def arrivals(api: Api, seconds: float) -> dict[str, float]:
    """Return the figures of clients that arrive at a fixed rate."""
    writers = asyncio.create_task(_keep_writing(api, WRITERS, seconds + 1))
    await asyncio.sleep(0.5)
    started_at = time.perf_counter()
    clients = []
    for number in range(round(seconds * ARRIVALS_PER_S)):
        if (early_s := started_at + number / ARRIVALS_PER_S - time.perf_counter()) > 0:
            await asyncio.sleep(early_s)
        clients.append(asyncio.create_task(_write_once(api, number)))
    arrived = Result(latencies_s=await asyncio.gather(*clients))
    return {"Arrivals: p99, ms": arrived.percentile_ms(0.99), "Arrivals: others' writes per s": (await writers).rate}


async def flood(api: Api, seconds: float) -> dict[str, float]:
    """Return the figures of many clients that connect as fast as they can."""
    bystanders = asyncio.create_task(_keep_writing(api, BYSTANDERS, seconds))
    await asyncio.sleep(0.2)
    started_at = time.perf_counter()
    written = 0

    async def repeat() -> None:
        nonlocal written
        while not bystanders.done():
            has_succeeded = await _write_once(api, written) < TIMEOUT_S
            written += has_succeeded

    await asyncio.gather(*(repeat() for _ in range(FLOODERS)))
    rate = written / (time.perf_counter() - started_at)
    return {"Flood: writes per s": rate, "Flood: others' median, ms": bystanders.result().percentile_ms(0.5)}


def _start(stack: ExitStack, program: str) -> Site:
    site = stack.enter_context(Site(Path(stack.enter_context(tempfile.TemporaryDirectory())), agents=1))
    site.start(program, program)
    agent = site.agents[0]
    session = agent.insist("session/create", {"Name": "holder"})["ID"]
    agent.insist(f"kv/bystander/lock?acquire={session}", 1, until=bool)
    return site


def measure(sites: dict[str, Site], options: argparse.Namespace) -> results.Figures:
    """Let the sites take turns, and return the medians."""
    terms = {name: site.term() for name, site in sites.items()}
    rounds: dict[str, dict[str, list[float]]] = {name: defaultdict(list) for name in sites}
    for load in (arrivals, flood):
        for name, site in [*sites.items()] * options.rounds:
            for row, value in uvloop.run(load(site.leader(), options.seconds)).items():
                rounds[name][row].append(value)
                print(f"{name}: {row}: {value:,.0f}", flush=True)
    for name, site in sites.items():
        rounds[name]["Elections"] = [site.term() - terms[name]]
        rounds[name]["Lost locks"] = [int(not site.locks())]
    return results.medians(rounds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=3, help="of each turn")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--baseline", help="the program of another Lictor release")
    parser.add_argument("--consul", default=results.find_program("consul"), help="empty to omit it")
    results.add_option(parser)
    options = parser.parse_args()
    raise_limit()
    lictor = str(Path(sys.executable).with_name("lictor"))
    programs = {"Lictor": lictor, "baseline": options.baseline, "Consul": options.consul}
    with ExitStack() as stack:
        figures = measure({name: _start(stack, program) for name, program in programs.items() if program}, options)
    for row, values in figures.items():
        print(f"{row}: " + "; ".join(f"{name} {value:,.0f}" for name, value in values.items()))
    results.save(options.result, figures, Consul=options.consul)


if __name__ == "__main__":
    main()
