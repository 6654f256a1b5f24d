"""Compare this checkout with an older commit on the figures of docs/performance.md, interleaved in one run.

    python -m benchmarks.releases --against 0ee5e60 [--this HEAD] [--rounds 5] [--only WORD] [--folder FOLDER]

Both are checked out and compiled under ``--folder``, which takes minutes the first time. A directory given instead of
a commit is used as is. Both use this Python's packages. Each round restarts both, because memory layout can make a
process 20 % slower for its whole life, then applies each load to them alternately for up to a second. Prints the
medians, and the median ratio with its uncertainty. If a figure is worse by more than 3 % and by more than its
uncertainty, its group is measured again, and the command exits with 1 if that confirms it. On a busy machine, rely on
CPU time per operation rather than rates.

Needs what ``benchmarks.proxy.data_plane`` needs, and dnsperf; ``--only instructions`` needs Valgrind.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.control_plane import dns, http_api
from benchmarks.proxy import data_plane, grpc_pair
from benchmarks.support import traffic
from benchmarks.support.checkouts import benchmark_module
from benchmarks.support.cpu_time import cpu_s
from benchmarks.support.http_load import put_request, run_load
from benchmarks.support.instructions import Callgrind
from benchmarks.support.release_report import WORSE, Comparison, line, title
from cli.local.cluster.layout import Layout
from cli.local.cluster.ports import free_offset
from tests.support.certs import TestCA
from tests.support.grpc_echo import GrpcEcho

ROOT = Path(__file__).resolve().parents[1]
Figures = Mapping[str, float]


class Release(NamedTuple):
    """A compiled checkout."""

    name: str
    tree: Path

    @property
    def environment(self) -> dict[str, str]:
        """The environment in which Python imports this release's packages."""
        return {**os.environ, "PYTHONPATH": str(self.tree)}


Releases = Sequence[Release]
Load = Callable[[Release], Figures]
"""Puts a short load on a release; returns what was measured."""


def checked_out(commit: str, folder: Path) -> Release:
    """Return a compiled checkout of a commit, or use a directory as the checkout."""
    if Path(commit).is_dir():
        return Release(Path(commit).resolve().name, Path(commit).resolve())
    found = ["git", "-C", str(ROOT), "rev-parse", "--short=8", f"{commit}^{{commit}}"]
    name = subprocess.run(found, check=True, capture_output=True, text=True).stdout.strip()
    tree = folder / f"{name}-{sys.version_info.major}.{sys.version_info.minor}.{sys.version_info.micro}"
    if not (tree / "compiled").exists():
        print(f"compiling {name} …", file=sys.stderr)
        shutil.rmtree(tree, ignore_errors=True)
        tree.mkdir(parents=True)
        packed = subprocess.run(["git", "-C", str(ROOT), "archive", name], check=True, capture_output=True).stdout
        subprocess.run(["tar", "x", "-C", str(tree)], check=True, input=packed)
        command = [sys.executable, "setup.py", "build_ext", "--inplace"]
        subprocess.run(
            command, cwd=tree, env={**os.environ, "LICTOR_PURE": "0"}, check=True, stdout=subprocess.DEVNULL
        )
        (tree / "compiled").touch()
    return Release(name, tree)


# What is measured. Each of these starts what it needs, once, and yields the loads for the releases in turn.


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
    with _pairs(releases, *{protocol for protocol, _ in loads}) as targets:

        def measure(protocol: str, load: str, release: Release) -> Figures:
            found = data_plane.measure(targets[release, protocol], 1.0, {load})
            return {f"{protocol}: {what}": value for what, value in found.items()}

        yield [partial(measure, *load) for load in loads]


@contextlib.contextmanager
def idle(releases: Releases) -> Iterator[Sequence[Load]]:
    """Memory of idle connections."""
    with _pairs(releases, "tcp") as targets:

        def measure(release: Release) -> Figures:
            target = targets[release, "tcp"]
            data_plane.measure(target, 1.0, {"requests", "connections"})
            return {"KiB for an idle connection": max(data_plane.idle_cost(target, 1000))}

        yield [measure]


@contextlib.contextmanager
def _grpc_pairs(
    releases: Releases, **settings: Any
) -> Iterator[tuple[dict[Release, data_plane.Target], Callable[[Release, int, int], int]]]:
    """Run a gRPC pair of each release. Also yields a function that makes a number of calls, with a concurrency."""
    with contextlib.ExitStack() as stack:
        directory, ca = Path(stack.enter_context(tempfile.TemporaryDirectory())), TestCA()
        runner = stack.enter_context(asyncio.Runner())
        targets: dict[Release, data_plane.Target] = {}

        async def start() -> GrpcEcho:
            return await GrpcEcho().__aenter__()

        def call(release: Release, count: int, concurrency: int) -> int:
            runner.run(grpc_pair.load(targets[release].port, count, concurrency))
            return count

        app = runner.run(start())
        settings |= {"protocol": "grpc", "method": "POST"}
        for number, release in enumerate(releases):
            targets[release] = data_plane.lictor(
                directory, ca, app.port, name=f"{number}-grpc", root=release.tree, **settings
            )
            for process in targets[release].processes:
                stack.callback(process.wait)
                stack.callback(process.terminate)
            call(release, 160, 16)
        yield targets, call
        runner.run(app.__aexit__(None, None, None))


@contextlib.contextmanager
def grpc(releases: Releases) -> Iterator[Sequence[Load]]:
    """Unary gRPC calls through pairs of sidecars."""
    with _grpc_pairs(releases) as (targets, call):

        def measure(release: Release) -> Figures:
            before = targets[release].cpu_s()
            count = call(release, 1504, 16)
            return {"CPU-µs for a gRPC call": (targets[release].cpu_s() - before) / count * 1e6}

        yield [measure]


@contextlib.contextmanager
def instructions(releases: Releases) -> Iterator[Sequence[Load]]:
    """Instructions of pairs of sidecars. Calls are made one at a time, so that no two share a system call."""
    with contextlib.ExitStack() as stack:
        counter = Callgrind(Path(stack.enter_context(tempfile.TemporaryDirectory())))
        targets = stack.enter_context(_pairs(releases, "tcp", "http", launcher=counter.launcher))
        grpc_targets, call = stack.enter_context(_grpc_pairs(releases, launcher=counter.launcher))

        def count(what: str, target: data_plane.Target, load: Callable[[], int]) -> Figures:
            return {f"instructions per {what}": counter.per_call([process.pid for process in target.processes], load)}

        def over(protocol: str, unit: str, release: Release) -> Figures:
            target, what, close = targets[release, protocol], f"{protocol.upper()} {unit}", unit == "connection"
            url = f"http://127.0.0.1:{target.port}/"
            data_plane.wait_for_response(url)
            return count(what, target, lambda: traffic.wrk(url, 5, connections=1, close=close).requests)

        def over_grpc(release: Release) -> Figures:
            return count("gRPC call", grpc_targets[release], partial(call, release, 500, 1))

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

    def load(
        self, what: str, name: str, make: Callable[[int], bytes], count: int, connections: int, counted: Sequence[int]
    ) -> Figures:
        """Send an agent a number of requests; return their rate and the CPU time per request of the counted
        processes.
        """
        before = cpu_s(counted)
        address = self.cluster.address(name)
        result = asyncio.run(run_load([address], make, connections=connections, seconds=60, requests=count))
        assert not result.errors, result.errors[0]
        spent = cpu_s(counted) - before
        return {f"{what}: answers/s": result.rate, f"{what}: CPU-µs": spent / len(result.latencies_s) * 1e6}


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

        def read(path: str, release: Release) -> Figures:
            one, make = running[release], partial(_same, http_api.get_request(path))
            return one.load(f"GET {path}", "client-1", make, 2000, 32, [one.agent.pid])

        def write(clients: int, count: int, release: Release) -> Figures:
            one = running[release]
            return one.load(f"durable write, {clients} at once", one.leader, one.put, count, clients, one.servers)

        def forward(release: Release) -> Figures:
            one = running[release]
            return one.load("durable write through a follower", one.follower, one.put, 100, 1, one.servers)

        def register(release: Release) -> Figures:
            one = running[release]
            return one.load("registration, 64 at once", one.leader, one.register, 1000, 64, one.servers)

        def ask(release: Release) -> Figures:
            one = running[release]
            port = Layout(one.cluster.directory).load().node("client-1").dns_port
            rate, cpu_us = dns.ask(port, questions, 1, one.agent)
            return {
                "DNS: answers/s": rate,
                "DNS: CPU-µs": cpu_us,
                "MiB of an agent": one.agent.memory_info().rss / 2**20,
            }

        writes = [partial(write, *load) for load in ((1, 100), (16, 500), (64, 1000))]
        yield [*(partial(read, path) for path in http_api.READS), *writes, forward, register, ask]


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
            time.sleep(3)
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


class Part(NamedTuple):
    """Figures that are measured together."""

    start: Callable[[Releases], contextlib.AbstractContextManager[Sequence[Load]]]
    rounds: float = 1.0
    """How many, for each that is asked for. What comes to less than half a one is measured by ``--only`` alone."""
    turns: int = 1
    """How often each release gets each load in a round."""


PARTS = {
    "calls": Part(calls, turns=2),
    "grpc": Part(grpc, turns=3),
    "idle": Part(idle, 0.2),
    "instructions": Part(instructions, 0.05),
    "agents": Part(agents, turns=4),
    "idle_cluster": Part(idle_cluster, 0.6, turns=3),
    "raft": Part(
        partial(program, "raft_write --calls --writes 300 --rounds 1", r"(?=\d+ (calls a write))(\d+)"),
        0.2,
    ),
    "propagation": Part(partial(program, "propagation -changes 100", r"(seen by a sidecar).*(p50) ([\d.]+) ms"), 0.6),
    "parked": Part(
        partial(
            program,
            "http_api --no-reads --parked 2000 --seconds 1",
            r"(parked): ([\d.]+) KiB each",
        ),
        0.4,
    ),
    "hand_over": Part(partial(program, "hand_over -rounds 4", r"(leader stopped): .* median (\d+) ms"), 0.2),
    "loop_stalls": Part(
        partial(
            program,
            "loop_stalls --rows 100000 --seconds 1",
            r"(?m)^ *([^(\n]*[^(\s])(?: \(.*?\))?(:.*?)? +longest stall.*own CPU +([\d.]+) ms",
        ),
        0.4,
    ),
    "scale": Part(
        partial(
            program,
            "scale --agents 200 --steady 5 --settle 1",
            r'"(writes_per_s|bytes_per_instance|change_to_all_ms)": (?:\{\s*"p50": )?([\d.]+)',
        ),
        0.2,
    ),
    "watching": Part(partial(program, "watching --sidecars 50 --seconds 3", r"(with a page) +([\d.]+)%"), 0.1),
}


def measured(part: Part, times: int, releases: Releases) -> list[Comparison]:
    """Return the metrics that both releases have, over all rounds of a part."""
    found: dict[str, list[tuple[float, float]]] = {}
    for _ in range(max(1, round(part.rounds * times))):
        turns: dict[str, list[tuple[float, float]]] = {}
        with part.start(releases) as loads:
            for turn in range(part.turns):
                for load in loads:
                    # The first of two is not always the same one.
                    order = releases if turn % 2 == 0 else releases[::-1]
                    by_release = {release: load(release) for release in order}
                    older, newer = (by_release[release] for release in releases)
                    for figure in filter(newer.__contains__, older):
                        turns.setdefault(figure, []).append((older[figure], newer[figure]))
        for figure, pairs in turns.items():
            older_s, newer_s = zip(*pairs, strict=True)
            found.setdefault(figure, []).append((statistics.median(older_s), statistics.median(newer_s)))
    return [Comparison(figure, rounds) for figure, rounds in found.items()]


def together(first: Sequence[Comparison], second: Sequence[Comparison]) -> list[Comparison]:
    """Merge the results of two runs of a part."""
    more = {one.figure: one.rounds for one in second}
    return [Comparison(one.figure, [*one.rounds, *more.get(one.figure, ())]) for one in first]


def main() -> None:
    """Measure both releases and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--against", default="0ee5e60", help="the older commit, or a folder")
    parser.add_argument("--this", default="HEAD", help="the newer commit, or a folder")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", default="", help=f"some of {', '.join(PARTS)}, with commas")
    parser.add_argument("--folder", type=Path, default=Path(tempfile.gettempdir(), "lictor-releases"))
    options = parser.parse_args()
    releases = [checked_out(commit, options.folder) for commit in (options.against, options.this)]
    print(title(*(release.name for release in releases)))
    worse, missing = 0, []
    usual = [name for name, part in PARTS.items() if round(part.rounds * options.rounds)]
    for name in options.only.split(",") if options.only else usual:
        began = time.monotonic()
        try:
            found = measured(PARTS[name], options.rounds, releases)
            if any(one.verdict == WORSE for one in found):
                found = together(found, measured(PARTS[name], options.rounds, releases))
        except (RuntimeError, AssertionError, OSError, subprocess.SubprocessError) as error:
            print(f"{name}: NOT MEASURED: {error}", flush=True)
            missing.append(name)
            continue
        for one in found:
            print(line(one), flush=True)
            worse += one.verdict == WORSE
        print(f"({name}: {time.monotonic() - began:.0f} s)", file=sys.stderr)
    print(f"\n{worse} worse" + (f"; not measured: {', '.join(missing)}" if missing else ""))
    sys.exit(bool(worse or missing))


if __name__ == "__main__":
    main()
