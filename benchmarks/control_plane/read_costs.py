"""Measure how long each read endpoint, and a DNS query, blocks a server's event loop.

    python -m benchmarks.control_plane.read_costs [--services 10000] [--instances 1000] [--only health]

Runs one node in this process without Raft. Its catalog has many single-instance services and one service with many
instances. A client thread reads every endpoint in the route table. Prints the longest uninterrupted run of the loop,
in thread CPU time, and the total cost. For scale, a leader sends heartbeats every 60 ms and a follower times out
after 350 ms.
"""

import argparse
import asyncio
import gc
import http.client
import json
import re
import socket
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from dnslib import EDNS0, DNSRecord

from node.api.dns.server import DnsServer
from node.api.http.endpoints.table import all_routes
from raftstate.model.rows.catalog import Check, Node, ServiceInstance, ServiceProxy, Upstream
from raftstate.model.rows.intention import Intention
from raftstate.state import commands as c
from tests.support.api.http_api import SigningBackend, TestCa, serving

HEARTBEAT_MS = 60.0
NODES = 200
PARAMETERS = {
    "service": "svc-00007", "node": "host-007", "state": "any", "key": "app/00007", "id": "unknown",
    "name": "svc-00007",
    "kind": "service-defaults", "gateway": "none", "path": "none", "rest": "", "family": "query",
}  # fmt: skip
QUERIES = {
    "/v1/kv/{key:.*}": ("?recurse", "?keys"),
    "/v1/connect/intentions/exact": ("?source=svc-00001&destination=svc-00002",),
    "/v1/connect/intentions/match": ("?by=destination&name=svc-00002",),
    "/v1/connect/intentions/check": ("?source=svc-00001&destination=svc-00002",),
    "/v1/health/service/{service:.*}": ("", "?near=host-007", "?filter=Service.Port==1"),
    "/v1/health/state/{state:.*}": ("", "?filter=Status==critical"),
    "/v1/catalog/services": ("", "?node-meta=zone:a", "?filter=ServiceName==x"),
}
"""Queries with which a route is read, where none is too few."""
WIDE = {"/v1/kv/{key:.*}": "/v1/kv/", "/v1/health/service/{service:.*}": "/v1/health/service/wide"}
"""Paths that lead to many rows, where the usual parameters do not."""
LEFT_OUT = ("/v1/agent/monitor", "/v1/event", "/v1/acl")


class Cost(NamedTuple):
    """The event loop time that one read used."""

    longest_ms: float
    whole_ms: float
    answered: str


class Loop:
    """Records the event loop's CPU time between two runs of a task that is always ready."""

    def __init__(self) -> None:
        self.longest_s = 0.0

    async def run(self) -> None:
        while True:
            before = time.thread_time()
            await asyncio.sleep(0)
            self.longest_s = max(self.longest_s, time.thread_time() - before)


async def fill(backend: SigningBackend, services: int, instances: int) -> None:
    """Register hosts, services with checks and some sidecars, intentions, and keys."""
    for number in range(NODES):
        meta = {"zone": "abc"[number % 3]}
        await _apply(backend, c.RegisterNode(Node(f"host-{number:03}", f"10.0.0.{number}", meta=meta)))
    for number in range(services):
        await _register(backend, f"svc-{number:05}", f"svc-{number:05}", number)
        await _apply(backend, c.KVSet(f"app/{number:05}", b"value"))
        if number % 10 == 0:
            await _apply(backend, c.UpsertIntention(_intention(number)))
    for number in range(instances):
        await _register(backend, "wide", f"wide-{number}", number)


def _intention(number: int) -> Intention:
    return Intention(f"svc-{number:05}", "svc-00002", id=str(uuid.UUID(int=number)), action="allow")


async def _apply(backend: SigningBackend, command: c.Command) -> None:
    (await backend.apply(command)).unwrap()


async def _register(backend: SigningBackend, name: str, id: str, number: int) -> None:
    node = f"host-{number % NODES:03}"
    row = ServiceInstance(node, id, name, tags=("v1", f"rack-{number % 7}"), port=1024 + number, meta={"team": "a"})
    await _apply(backend, c.RegisterService(row))
    await _apply(
        backend, c.RegisterCheck(Check(node, f"service:{id}", name="alive", status="passing", service_id=id))
    )
    if number % 5 == 0:
        proxy = ServiceProxy(name, id, "127.0.0.1", row.port, upstreams=(Upstream("svc-00001", local_bind_port=9),))
        sidecar = ServiceInstance(node, f"{id}-proxy", f"{name}-proxy", kind="connect-proxy", port=20000, proxy=proxy)
        await _apply(backend, c.RegisterService(sidecar))


def paths() -> Iterator[str]:
    """Yield a path for each read endpoint, plus variants whose parameters change the work."""
    for route in all_routes():
        if "GET" not in route.methods or route.path.startswith(LEFT_OUT):
            continue
        plain = re.sub(r"\{(\w+)(?::[^{}]*(?:\{[^{}]*\}[^{}]*)*)?\}", lambda m: PARAMETERS[m[1]], route.path)
        for query in QUERIES.get(route.path, ("",)):
            yield WIDE.get(route.path, plain) + query


def ask_http(port: int, path: str) -> str:
    """Return the response's status and size."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=120)
    connection.request("GET", path)
    answer = connection.getresponse()
    size = len(answer.read())
    connection.close()
    return f"{answer.status} {size:>9,} B"


def ask_dns(port: int, kind: str, edns: int) -> str:
    """Return the response's record count and size."""
    question = DNSRecord.question("wide.service.consul", kind)
    if edns:
        question.add_ar(EDNS0(udp_len=edns))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.settimeout(120)
        client.sendto(bytes(question.pack()), ("127.0.0.1", port))
        reply = client.recv(65535)
    return f"{len(DNSRecord.parse(reply).rr)} records {len(reply):>5} B"


async def cost(watch: Loop, ask: Callable[..., str], *words: Any) -> Cost:
    """Measure one request with a cold cache."""
    watch.longest_s, before = 0.0, time.thread_time()
    answered = await asyncio.to_thread(ask, *words)
    return Cost(watch.longest_s * 1000, (time.thread_time() - before) * 1000, answered)


async def measure(services: int, instances: int, only: str) -> int:
    """Print each endpoint's cost, highest first; return how many exceed the heartbeat interval."""
    backend = SigningBackend(TestCa())
    await backend.use_root()
    await fill(backend, services, instances)
    gc.collect()
    gc.freeze()  # as a server does, whose rows live for long
    found: dict[str, Cost] = {}
    with tempfile.TemporaryDirectory(prefix="lictor-reads-") as directory:
        async with serving(Path(directory), backend=backend) as node:
            dns = DnsServer(node.backend, node.agent)
            await dns.start("127.0.0.1", 0)
            watch = Loop()
            watching = asyncio.create_task(watch.run())
            for path in paths():
                if only in path:
                    found[path] = await cost(watch, ask_http, node.port, path)
            for kind, edns in (("A", 0), ("A", 4096), ("SRV", 0), ("SRV", 4096)):
                if only in "dns":
                    found[f"DNS {kind}, {edns or 512} bytes"] = await cost(watch, ask_dns, dns.port, kind, edns)
            watching.cancel()
            await dns.stop()
    await backend.close()
    print(f"{'longest':>9}  {'whole':>9}  answer                 request")
    for path, one in sorted(found.items(), key=lambda item: -item[1].longest_ms):
        print(f"{one.longest_ms:6.1f} ms  {one.whole_ms:6.1f} ms  {one.answered:<21}  {path}")
    return sum(one.longest_ms > HEARTBEAT_MS for one in found.values())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--services", type=int, default=10_000)
    parser.add_argument("--instances", type=int, default=1_000)
    parser.add_argument("--only", default="", help="only paths that contain this")
    options = parser.parse_args()
    dear = asyncio.run(measure(options.services, options.instances, options.only))
    print(json.dumps({"dearer than a heartbeat": dear}))


if __name__ == "__main__":
    main()
