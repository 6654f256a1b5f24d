"""The groups that compare CPU time, memory and rates."""

import asyncio
import contextlib
import itertools
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.control_plane import dns, http_api
from benchmarks.proxy import data_plane, grpc_pair
from benchmarks.proxy.loads import CALLS, PLAIN
from benchmarks.release_groups import Figures, Load, Releases, timed
from benchmarks.support import traffic, turns
from benchmarks.support.checkouts import Release, benchmark_module
from benchmarks.support.cpu_time import cpu_s
from benchmarks.support.http_clients import Clients
from benchmarks.support.http_load import put_request
from benchmarks.support.instructions import Callgrind
from cli.local.cluster.layout import Layout
from cli.local.cluster.ports import free_offset
from tests.support.trust.certs import TestCA

COUNTED_CALLS = 500
TURN_REQUESTS = 10


@contextlib.contextmanager
def _pairs(
    releases: Releases, *protocols: str, **settings: Any
) -> Iterator[dict[tuple[Release, str], data_plane.Target]]:
    """Run pairs of sidecars of each release, with half of the cores to themselves."""
    named = {
        f"{number}-{protocol}": (release, protocol)
        for number, release in enumerate(releases)
        for protocol in protocols
    }
    makers = {
        name: partial(data_plane.lictor, name=name, protocol=protocol, root=release.tree, **settings)
        for name, (release, protocol) in named.items()
    }  # fmt: skip
    with (
        tempfile.TemporaryDirectory() as directory,
        data_plane.running(Path(directory), list(makers), apart=True, makers=makers) as targets,
    ):
        yield {named[target.name]: target for target in targets}


@contextlib.contextmanager
def calls(releases: Releases) -> Iterator[Sequence[Load]]:
    """Calls through pairs of sidecars."""
    loads = [
        ("tcp", "requests"),
        ("tcp", "connections"),
        ("tcp", "bulk"),
        ("http", "requests"),
        ("http2", "requests"),
    ]
    with _pairs(releases, *{protocol for protocol, _ in loads}) as targets, contextlib.ExitStack() as stack:

        def side(protocol: str, kind: str, release: Release) -> turns.Side:
            return PLAIN[kind].side(stack, targets[release, protocol])

        yield [timed(" ".join(load), partial(side, *load)) for load in loads]


@contextlib.contextmanager
def idle(releases: Releases) -> Iterator[Sequence[Load]]:
    """Memory of idle connections."""
    with _pairs(releases, "tcp") as targets:

        def measure(release: Release) -> Figures:
            target = targets[release, "tcp"]
            with contextlib.ExitStack() as stack:
                for load in CALLS.values():
                    load.side(stack, target)()
            return {"KiB for an idle connection": max(data_plane.idle_cost(target, 1000))}

        yield [measure]


@contextlib.contextmanager
def _grpc_pairs(
    releases: Releases, **settings: Any
) -> Iterator[tuple[dict[Release, data_plane.Target], Callable[[Release, int, int], int]]]:
    """Run a gRPC pair of each release. Also yields a function that makes a number of calls, with a concurrency."""
    with contextlib.ExitStack() as stack, grpc_pair.Echo() as app:
        directory, ca = Path(stack.enter_context(tempfile.TemporaryDirectory())), TestCA()
        targets: dict[Release, data_plane.Target] = {}

        def call(release: Release, count: int, concurrency: int) -> int:
            return app.call(targets[release].port, count, concurrency)

        settings |= {"protocol": "grpc", "method": "POST"}
        for number, release in enumerate(releases):
            targets[release] = data_plane.lictor(
                directory, ca, app.port, name=f"{number}-grpc", root=release.tree, **settings
            )
            for process in targets[release].processes:
                stack.callback(process.wait)
                stack.callback(process.terminate)
        yield targets, call


@contextlib.contextmanager
def grpc(releases: Releases) -> Iterator[Sequence[Load]]:
    """Unary gRPC calls through pairs of sidecars."""
    with _grpc_pairs(releases) as (targets, call):

        def side(release: Release) -> turns.Side:
            return turns.Meter(targets[release].pids(), partial(call, release, grpc_pair.TURN_CALLS, 16))

        yield [timed("gRPC call", side)]


@contextlib.contextmanager
def instructions(releases: Releases) -> Iterator[Sequence[Load]]:
    """Instructions of pairs of sidecars. Calls are made one at a time, so that no two share a system call.

    The loads are numbers of calls instead of durations, so a busy machine only makes them take longer.
    """
    with contextlib.ExitStack() as stack:
        counter = Callgrind(Path(stack.enter_context(tempfile.TemporaryDirectory())))
        targets = stack.enter_context(_pairs(releases, "tcp", "http", launcher=counter.launcher))
        grpc_targets, call = stack.enter_context(_grpc_pairs(releases, launcher=counter.launcher))

        def count(what: str, target: data_plane.Target, load: Callable[[], int]) -> Figures:
            return {f"instructions per {what}": counter.per_call([process.pid for process in target.processes], load)}

        def over(protocol: str, unit: str, release: Release) -> Figures:
            target = targets[release, protocol]
            load = partial(traffic.one_at_a_time, target.port, COUNTED_CALLS, close=unit == "connection")
            return count(f"{protocol.upper()} {unit}", target, load)

        def over_grpc(release: Release) -> Figures:
            return count("gRPC call", grpc_targets[release], partial(call, release, COUNTED_CALLS, 1))

        loads = [partial(over, protocol, unit) for protocol in ("tcp", "http") for unit in ("request", "connection")]
        yield [*loads, over_grpc]


class Agents:
    """A cluster of three servers and a client agent, with services to query."""

    def __init__(self, folder: Path, release: Release) -> None:
        self.cluster = http_api.Cluster(folder, 3, free_offset(3, 1), release.environment)
        self.written = 0

    def fill(self) -> None:
        """Register the services."""
        http_api.register(self.cluster)
        asyncio.run(dns.register(str(self.cluster.nodes["client-1"]["http"]), 50, 10))
        self.leader = self.cluster.leader()
        self.follower = next(name for name in self.cluster.nodes if name not in (self.leader, "client-1"))
        self.servers = [self.cluster.process(name).pid for name in self.cluster.nodes if name != "client-1"]
        self.agent = self.cluster.process("client-1")

    def put(self, _number: int) -> bytes:
        """Return a write to a new key, so that both releases end up with the same number of keys."""
        self.written += 1
        return put_request("localhost", f"/v1/kv/{self.written}", http_api.VALUE)

    def register(self, _number: int) -> bytes:
        """Return the registration of a new instance."""
        self.written += 1
        return http_api.registration(self.written)

    def side(self, stack: contextlib.ExitStack, name: str, make: Callable[[int], bytes], count: int) -> turns.Side:
        """Return so many clients of a node. The CPU time is that of the client agent, or else of all servers."""
        clients = Clients(self.cluster.address(name), map(make, itertools.count()), count)
        stack.callback(clients.close)
        pids = [self.agent.pid] if name == "client-1" else self.servers
        return turns.Meter(pids, partial(clients.send, TURN_REQUESTS))


@contextlib.contextmanager
def agents(releases: Releases) -> Iterator[Sequence[Load]]:
    """Reads and DNS queries against a client agent, and durable writes to three servers."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        running = {}
        for number, release in enumerate(releases):
            running[release] = one = Agents(folder / str(number), release)
            stack.callback(one.cluster.stop)
            one.fill()
        questions = folder / "questions"
        questions.write_text(dns.questions(50, 10))

        def read(path: str, release: Release) -> turns.Side:
            return running[release].side(stack, "client-1", partial(_same, http_api.get_request(path)), 32)

        def write(clients: int, release: Release) -> turns.Side:
            one = running[release]
            return one.side(stack, one.leader, one.put, clients)

        def forward(release: Release) -> turns.Side:
            one = running[release]
            return one.side(stack, one.follower, one.put, 1)

        def register(release: Release) -> turns.Side:
            one = running[release]
            return one.side(stack, one.leader, one.register, 64)

        def ask(release: Release) -> Figures:
            one = running[release]
            port = Layout(one.cluster.directory).load().node("client-1").dns_port
            rate, cpu_us = dns.ask(port, questions, 1, one.agent)
            return {
                "DNS: answers/s": rate,
                "DNS: CPU-µs": cpu_us,
                "MiB of an agent": one.agent.memory_info().rss / 2**20,
            }

        yield [
            *(timed(f"GET {path}", partial(read, path)) for path in http_api.READS),
            *(timed(f"durable write, {clients} at once", partial(write, clients)) for clients in (1, 16, 64)),
            timed("durable write through a follower", forward),
            timed("registration, 64 at once", register),
            ask,
        ]


@contextlib.contextmanager
def idle_cluster(releases: Releases) -> Iterator[Sequence[Load]]:
    """CPU time and memory of three servers and a client agent that receive no requests."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        running = {}
        for number, release in enumerate(releases):
            running[release] = http_api.Cluster(folder / str(number), 3, free_offset(3, 1), release.environment)
            stack.callback(running[release].stop)

        def measure(release: Release) -> Figures:
            processes = {name: running[release].process(name) for name in running[release].nodes}
            pids = [process.pid for process in processes.values()]
            before, started_at = cpu_s(pids), time.monotonic()
            time.sleep(1)
            figures = {
                "idle cluster: CPU-ms per second": (cpu_s(pids) - before) / (time.monotonic() - started_at) * 1e3
            }
            mib = {name: process.memory_info().rss / 2**20 for name, process in processes.items()}
            figures["idle client agent: MiB"] = mib.pop("client-1")
            return figures | {"idle server: MiB": statistics.mean(mib.values())}

        yield [measure]


def _same(request: bytes, _number: int) -> bytes:
    return request


@contextlib.contextmanager
def program(words: str, figures: str, _releases: Releases) -> Iterator[Sequence[Load]]:
    """A benchmark that runs unmodified in each release. ``figures`` matches its output: the last group is the value,
    and the earlier groups form its name.
    """
    name, *options = words.split()

    def measure(release: Release) -> Figures:
        run = ["-m", benchmark_module(release.tree, name)]
        for _ in range(2):  # on a busy machine one may be late for its own limits
            done = subprocess.run(
                [sys.executable, *run, *options],
                cwd=release.tree,
                env=release.environment,
                capture_output=True,
                text=True,
                check=False,
            )
            if found := re.findall(figures, done.stdout):
                return {" ".join(" ".join(names).split()): float(value) for *names, value in found}
        why = done.stderr.strip().rpartition("\n")[2]
        raise RuntimeError(f"{name} at {release.name} ended with {done.returncode}: {why}")

    yield [measure]
