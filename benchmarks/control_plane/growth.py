"""Measure how costs scale: each case at a typical size and at ten times that, under a memory limit.

    python -m benchmarks.control_plane.growth [-only WORD] [-mib 2048] [-json]

Each size is measured in its own process. The limit (RLIMIT_DATA, which needs no privileges) applies per process,
including cluster processes. A nearly constant cost depends only on the size of the change, and growth of up to ten
times is linear. Anything more makes this command exit with 1. CPU time is that of the measuring process, including
clients; cluster times are wall-clock times.
"""

import argparse
import asyncio
import gc
import json
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import NamedTuple

from dnslib import DNSRecord

from benchmarks.control_plane import http_api, state_snapshot, wide_service
from benchmarks.support import results
from node.api.dns.server import DnsServer
from proxy.authz import Policy, Request, compile_policy
from raftstate.freed_memory import release_freed_memory
from raftstate.model.rows.catalog import ServiceInstance
from raftstate.model.rows.intention import HTTPMatch, Intention, Permission
from raftstate.model.values.identity import Identity
from raftstate.state import commands as c
from raftstate.state.machine import StateMachine
from tests.support.api.acl import ROOT, guarded, token_with
from tests.support.api.http_api import serving
from tests.support.http.raw import RawClient
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Mesh

Figures = dict[str, float]
TIMES = 10
FLAT, LINEAR = 2.0, 1.3 * TIMES
"""Up to so much, a cost that grew by chance or by the processor's caches counts as flat, and as linear."""


class Case(NamedTuple):
    """A case that is measured at two sizes."""

    usual: int
    of: str
    measure: Callable[[int], Coroutine[object, object, Figures]]


class Cpu:
    """Measures CPU time from its creation."""

    def __init__(self) -> None:
        self._began = time.process_time()

    def ms(self) -> float:
        """Return the elapsed CPU time in milliseconds."""
        return (time.process_time() - self._began) * 1000


async def instances(size: int) -> Figures:
    """One of a service's instances changes."""
    costs = await wide_service.measure(size, 20)
    return {"server, CPU-ms": costs.server, "agent, CPU-ms": costs.agent, "sidecar, CPU-ms": costs.sidecar}


async def keys(size: int) -> Figures:
    """A state is saved and restored."""
    longest: list[float] = []
    machine, _ = state_snapshot.filled(size)
    with tempfile.TemporaryFile() as file:
        snapshot = machine.snapshot()
        sizes = [file.write(chunk) for chunk in state_snapshot.timed(iter(snapshot), longest)]
        snapshot.close()
        del machine, snapshot
        gc.collect()
        release_freed_memory()
        _forget_peak()
        file.seek(0)
        restorer = StateMachine().restorer()
        for length in sizes:
            restorer.feed(file.read(length))
        restorer.finish()
        peak = _memory_mib("VmHWM") / _memory_mib("VmRSS")
    return {"longest step of a snapshot, ms": max(longest), "restore, memory at its peak / after it": peak}


def _forget_peak() -> None:
    Path("/proc/self/clear_refs").write_text("5")


def _memory_mib(what: str) -> float:
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) / 1024 for line in lines if line.startswith(what))


def l7_policy(size: int) -> Policy:
    """Return a policy of ``size`` intentions, one of which has permissions for calls from web to db."""
    others = [Intention(f"s{n % 100}", f"d{n // 100}", action="allow") for n in range(size - 1)]
    denied = Permission("deny", HTTPMatch(path_prefix="/admin"))
    allowed = Permission("allow", HTTPMatch(path_prefix="/api/", methods=("GET", "POST")))
    return compile_policy([*others, Intention("web", "db", permissions=(denied, allowed))], default_allow=False)


async def intentions(size: int) -> Figures:
    """A file of intentions is applied, and then a request is authorized against them."""
    policy, caller, request = l7_policy(size), Identity("web", "web-1"), Request("GET", "/api/v1/users/42")
    cpu = Cpu()
    for _ in range(10_000):
        policy.decide_request(caller, "db", "db-1", request)
    decision_us = cpu.ms() / 10
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "mesh.json"
        rows = [{"Source": f"s-{n}", "Destination": f"d-{n % 100}", "Action": "allow"} for n in range(size)]
        file.write_text(json.dumps({"Intentions": rows}))
        async with serving(Path(folder)) as node:
            cpu = Cpu()
            words = ["apply", "-http-addr", node.url, "-json", str(file)]
            done = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "cli", *words, stdout=subprocess.DEVNULL
            )
            assert await done.wait() == 0
            return {"decision, µs": decision_us, "lictor apply, CPU-ms of the agent": cpu.ms()}


async def names(size: int) -> Figures:
    """DNS queries are answered with a cold cache."""
    with tempfile.TemporaryDirectory() as folder:
        async with serving(Path(folder)) as node:
            for number in range(size):
                row = ServiceInstance("n1", f"s-{number}", f"s-{number}", port=80)
                (await node.backend.apply(c.RegisterService(row))).unwrap()
            dns = DnsServer(node.backend, node.agent)
            await dns.start("127.0.0.1", 0)
            asked = [DNSRecord.question(f"s-{n}.service.consul", "SRV").pack() for n in range(200)]
            cpu = Cpu()
            for question in asked:
                reply = await dns.respond(bytes(question), udp=True)
                assert reply is not None
                assert reply[7] == 1, "one answer"
            spent = cpu.ms()
            await dns.stop()
            return {"answer, µs": spent * 1000 / len(asked)}


async def tokens(size: int) -> Figures:
    """A permitted write, and the list of all tokens."""
    with tempfile.TemporaryDirectory() as folder:
        async with guarded(Path(folder)) as node, await RawClient.open(node.port) as client:
            for _ in range(size):
                secret = await token_with(node.backend, "")
            secret = await token_with(node.backend, 'key_prefix "" { policy = "write" }')

            async def ask(line: str, token: str) -> None:
                head = f"{line} HTTP/1.1\r\nHost: localhost\r\nX-Consul-Token: {token}\r\nContent-Length: 0\r\n\r\n"
                client.send(head.encode())
                assert (await client.answer()).status == 200

            await ask("PUT /v1/kv/a", secret)
            cpu = Cpu()
            for number in range(500):
                await ask(f"PUT /v1/kv/{number}", secret)
            write_us, cpu = cpu.ms() * 2, Cpu()
            await ask("GET /v1/acl/tokens", ROOT)
            return {"write, µs": write_us, "listing, CPU-ms": cpu.ms()}


async def watchers(size: int) -> Figures:
    """A change reaches all blocking queries."""
    with tempfile.TemporaryDirectory() as folder:
        async with serving(Path(folder)) as node:
            register = {"Name": "web", "ID": "web"}
            await node.put("/v1/agent/service/register", register)
            async with node.http.get(f"{node.url}/v1/health/service/web") as answer:
                index = answer.headers["X-Consul-Index"]
            request = http_api.get_request(f"/v1/health/service/web?stale&index={index}&wait=590s")
            answers: list[bytes] = []
            loop = asyncio.get_running_loop()
            made = [
                await loop.create_connection(
                    lambda: http_api._Parked(request, answers.append), "127.0.0.1", node.port
                )
                for _ in range(size)
            ]
            await asyncio.sleep(1)  # the last of them are read
            assert not answers
            cpu = Cpu()
            await node.put("/v1/agent/service/register", register | {"Port": 7})
            await eventually(lambda: len(answers) == size)
            spent = cpu.ms()
            for transport, _ in made:
                transport.close()
            return {"change, CPU-ms": spent}


async def calls(size: int) -> Figures:
    """Requests go through a pair of sidecars, each on a connection of its own."""
    async with Mesh() as mesh:
        client, _, _ = await mesh.pair()
        ends = [await client.talk() for _ in range(size)]
        times = max(5, 2000 // size)
        cpu = Cpu()
        for _ in range(times):
            for _, writer in ends:
                writer.write(b"ask\n")
            for reader, _ in ends:
                assert await reader.readline() == b"ask\n"
        spent = cpu.ms()
        for _, writer in ends:
            writer.close()
        return {"request, µs": spent * 1000 / size / times}


async def streams(size: int) -> Figures:
    """Clients disconnect from idle event streams, and both sidecars and the app release them."""
    ended = []

    async def app(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\ndata: 0\n\n")
        await reader.read()
        ended.append(writer)

    async with Mesh() as mesh:
        client, server, _ = await mesh.pair(app)
        await client.route("backend", server.endpoint, protocol="http")
        writers = []
        for _ in range(size):
            reader, writer = await client.dial()
            writer.write(b"GET / HTTP/1.1\r\nHost: backend\r\n\r\n")
            await reader.readuntil(b"data: 0\n")
            writers.append(writer)
        cpu = Cpu()
        for writer in writers:
            writer.close()
        sidecars = client.sidecar, server.sidecar
        await eventually(lambda: len(ended) == size and not any(one.live_calls() for one in sidecars), 300.0)
        return {"until all are closed, CPU-ms": cpu.ms()}


async def agents(size: int) -> Figures:
    """Each agent of a cluster registers ten instances, and all of them watch one instance that changes."""
    words = ["--agents", str(size), "--steady", "5", "--settle", "1", "--changes", "5"]
    running = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "benchmarks.control_plane.scale", *words, stdout=subprocess.PIPE
    )
    said = (await running.communicate())[0].decode()
    assert not running.returncode
    found = json.loads(said[said.rindex("\n{\n") :])
    register = found["register"]
    return {
        "registrations, CPU-ms of the leader": max(register["cpu_s_servers"]) * 1000,
        "change to all, ms": found["change_to_all_ms"]["p50"],
        "at rest, CPU-% of the largest server": max(found["cpu_percent_at_rest"]),
        "all reconnect, CPU-ms of the largest server": max(found["heal"]["cpu_s_servers"]) * 1000,
        "largest server, MiB": max(found["rest"]["rss_mib_servers"]),
    }


CASES = {
    "instances": Case(200, "instances of a service", instances),
    "intentions": Case(200, "intentions", intentions),
    "keys": Case(10_000, "keys", keys),
    "names": Case(200, "services with a name", names),
    "tokens": Case(500, "tokens", tokens),
    "watchers": Case(200, "blocking queries", watchers),
    "calls": Case(50, "connections through two sidecars", calls),
    "streams": Case(200, "event streams", streams),
    "agents": Case(20, "agents", agents),
}


class Growth(NamedTuple):
    """One cost at both sizes."""

    size: str
    figure: str
    usual: float
    large: float

    @property
    def times(self) -> float:
        """The growth factor."""
        return self.large / max(self.usual, 1e-9)

    @property
    def verdict(self) -> str:
        """How the growth compares with the increase in size."""
        return "follows the change" if self.times <= FLAT else "linear" if self.times <= LINEAR else "TOO FAST"


def measured(name: str, size: int, mib: int) -> Figures:
    """Measure in a separate process with a memory limit. Raises RuntimeError."""

    def limit() -> None:
        resource.setrlimit(resource.RLIMIT_DATA, (mib << 20, mib << 20))
        files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))

    command = [sys.executable, "-m", "benchmarks.control_plane.growth", "-run", name, str(size)]
    done = subprocess.run(command, check=False, capture_output=True, text=True, preexec_fn=limit)
    if done.returncode:
        raise RuntimeError(done.stderr.strip().rpartition("\n")[2] or f"it ended with {done.returncode}")
    found: Figures = json.loads(done.stdout.splitlines()[-1])
    return found


def main() -> None:
    """Measure, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("-only", default="", help=f"one of {', '.join(CASES)}")
    parser.add_argument("-mib", type=int, default=2048, help="memory that each process may have")
    parser.add_argument("-json", action="store_true")
    parser.add_argument("-run", nargs=2, help=argparse.SUPPRESS)
    results.add_option(parser)
    options = parser.parse_args()
    if options.run:
        name, size = options.run
        print(json.dumps(asyncio.run(CASES[name].measure(int(size)))))
        return
    found, missing = [], 0
    for name, case in CASES.items():
        if options.only in name:
            try:
                usual, large = (measured(name, case.usual * times, options.mib) for times in (1, TIMES))
            except RuntimeError as error:
                print(f"{name}: NOT MEASURED: {error}", file=sys.stderr)
                missing += 1
                continue
            size = f"{case.usual:,} → {case.usual * TIMES:,} {case.of}"
            rows = [Growth(size, figure, usual[figure], large[figure]) for figure in usual]
            found += rows
            for one in () if options.json else rows:
                print(
                    f"{size:40} {one.figure:38} {one.usual:9.2f} {one.large:9.2f}  ×{one.times:<5.1f} {one.verdict}",
                    flush=True,
                )
    if options.json:
        print(json.dumps([one._asdict() | {"times": round(one.times, 2), "verdict": one.verdict} for one in found]))
    if not missing:
        results.save(options.result, {f"{one.size}: {one.figure}": {"times": one.times} for one in found})
    sys.exit(bool(missing) or any(one.times > LINEAR for one in found))


if __name__ == "__main__":
    main()
