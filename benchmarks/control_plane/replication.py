"""Compare durable writes through Lictor's HTTP API with a 3-node etcd, on one machine with fsync enabled.

    python -m benchmarks.control_plane.replication [--limit 40] [--kills 8] [--loads put:64,register:64]

Needs Debian's ``etcd-server``. A load names its number of clients. In ``first:64``, the clients connect again for
each turn, and the percentile is that of their first requests. In ``connect:64``, they connect for each request.

With ``--busy N``, N processes for each core spin throughout, each in its own session, like other services of a host.
With ``--access-control``, a second Lictor cluster replaces etcd, and each write to the first carries an ACL token.
With ``--audit-log``, Lictor is compared with a Lictor cluster that writes an audit log.
With ``--history``, a Lictor cluster without its history replaces etcd.
"""

import argparse
import asyncio
import base64
import contextlib
import functools
import itertools
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Protocol, override
from unittest import mock

from benchmarks.support import results, turns
from benchmarks.support.http_clients import Clients
from benchmarks.support.http_load import put_request, run_load
from tests.support.ports import free_ports

VALUE = os.urandom(192).hex()[:256].encode()
LOADS = ("put:1", "follower:1", "put:16", "put:64", "first:64", "register:64", "connect:64")
TURN_REQUESTS = 10
"""For each client."""


class System(Protocol):
    """A replicated store under test."""

    name: str

    def leader(self) -> int:
        """Return the leader's index, or -1."""

    def address(self, member: int) -> tuple[str, int]: ...
    def put(self, member: int) -> Callable[[int], bytes]:
        """Return a factory for requests that each write one 256-byte value durably."""

    def register(self, member: int) -> Callable[[int], bytes]:
        """Return a factory for requests that each register one service (for etcd, put an equivalent value)."""

    def pids(self) -> list[int]:
        """Return the servers' process ids."""

    def kill(self, member: int) -> None: ...
    def start(self, member: int) -> None: ...
    def stop(self) -> None: ...


class Etcd:
    """Three etcd members with their HTTP/JSON gateway."""

    name = "etcd"

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        ports = free_ports(6)
        self.clients, self.peers = ports[:3], ports[3:]
        self.processes: list[subprocess.Popen[bytes] | None] = [None] * 3
        for member in range(3):
            self.start(member)

    def start(self, member: int) -> None:
        url, peer = f"http://127.0.0.1:{self.clients[member]}", f"http://127.0.0.1:{self.peers[member]}"
        everyone = ",".join(f"m{n}=http://127.0.0.1:{p}" for n, p in enumerate(self.peers))
        command = [
            "etcd", "--name", f"m{member}", "--data-dir", str(self.directory / f"m{member}"),
            "--listen-client-urls", url, "--advertise-client-urls", url, "--listen-peer-urls", peer,
            "--initial-advertise-peer-urls", peer, "--initial-cluster", everyone, "--logger", "zap",
            "--log-level", "error",
        ]  # fmt: skip
        log = (self.directory / f"m{member}.log").open("ab")
        # In a session of its own, as each of Lictor's servers is: Linux shares processors out by sessions first, and
        # beside other work members that share the load generator's answer four times as many writes.
        self.processes[member] = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)
        log.close()

    def leader(self) -> int:
        for member in range(3):
            with contextlib.suppress(OSError, KeyError, ValueError):
                url = f"http://127.0.0.1:{self.clients[member]}/v3/maintenance/status"
                with urllib.request.urlopen(urllib.request.Request(url, data=b"{}"), timeout=1) as answer:
                    status = json.load(answer)
                if status.get("leader") == status["header"]["member_id"]:
                    return member
        return -1

    def address(self, member: int) -> tuple[str, int]:
        return "127.0.0.1", self.clients[member]

    def _put(self, prefix: str, member: int) -> Callable[[int], bytes]:
        value = base64.b64encode(VALUE).decode()

        def make(number: int) -> bytes:
            key = base64.b64encode(f"{prefix}/{number}".encode()).decode()
            body = json.dumps({"key": key, "value": value}).encode()
            return put_request("localhost", "/v3/kv/put", body, method="POST")

        return make

    def put(self, member: int) -> Callable[[int], bytes]:
        return self._put("bench", member)

    def register(self, member: int) -> Callable[[int], bytes]:
        return self._put("register", member)

    def pids(self) -> list[int]:
        return [process.pid for process in self.processes if process is not None]

    def kill(self, member: int) -> None:
        process = self.processes[member]
        assert process is not None
        process.kill()
        process.wait()

    def stop(self) -> None:
        for process in self.processes:
            if process is not None and process.poll() is None:
                process.kill()
                process.wait()


class Lictor:
    """Three Lictor servers, started by ``lictor cluster up``."""

    name = "lictor"

    def __init__(self, directory: Path, offset: int = 2000) -> None:
        self.directory = directory
        self.lictor = str(Path(sys.executable).with_name("lictor"))
        self._run("cluster", "up", "-servers", "3", "-clients", "0", "-port-base", str(offset))
        nodes = json.loads(self._run("cluster", "status", "--json"))
        self.nodes = [node["name"] for node in nodes]
        self.http = {node["name"]: node["http"] for node in nodes}

    def _run(self, *words: str) -> str:
        command = [self.lictor, *words, "-dir", str(self.directory)]
        done = subprocess.run(command, check=False, stdout=subprocess.PIPE, text=True)
        if done.returncode and words[1] != "status":  # status says 1 when a node is down, which here is no error
            raise RuntimeError(f"lictor {' '.join(words)} failed")
        return done.stdout

    def leader(self) -> int:
        nodes = json.loads(self._run("cluster", "status", "--json"))
        leading = [number for number, node in enumerate(nodes) if node["raft"] == "leader"]
        return max(leading, key=lambda number: int(nodes[number]["term"]), default=-1)

    def address(self, member: int) -> tuple[str, int]:
        host, port = self.http[self.nodes[member]].rsplit(":", 1)
        return host, int(port)

    def put(self, member: int) -> Callable[[int], bytes]:
        return lambda number: put_request("localhost", f"/v1/kv/bench/{number}", VALUE)

    def register(self, member: int) -> Callable[[int], bytes]:
        def make(number: int) -> bytes:
            body = {
                "Node": f"bench-{number % 50}",
                "Address": "127.0.0.1",
                "Service": {"ID": f"web-{number}", "Service": f"web-{number % 500}", "Port": 80},
            }
            return put_request("localhost", "/v1/catalog/register", json.dumps(body).encode())

        return make

    @functools.cached_property
    def _pids(self) -> list[int]:
        return [int(node["pid"]) for node in json.loads(self._run("cluster", "status", "--json"))]

    def pids(self) -> list[int]:
        return self._pids

    def kill(self, member: int) -> None:
        # The outage is timed from when this returns. `lictor cluster kill` would return after a part of it.
        os.kill(self._pids[member], signal.SIGKILL)
        self.__dict__.pop("_pids", None)

    def start(self, member: int) -> None:
        self._run("cluster", "start", self.nodes[member])

    def stop(self) -> None:
        self._run("cluster", "down")


class WithAuditLog(Lictor):
    """Three Lictor servers that record every write."""

    name = "with the audit log"

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, 2500)
        self.stop()
        with (directory / "cluster.toml").open("a") as config:
            config.write("\n[audit_log]\nenabled = true\n")
        self._run("cluster", "start", *self.nodes)
        wait_leader(self)
        self._require_complete()

    def _require_complete(self) -> None:
        """Raise RuntimeError unless all servers are writing their logs, because dropping records would be cheaper."""
        host, port = self.address(0)
        with urllib.request.urlopen(f"http://{host}:{port}/v1/operator/audit-log?limit=1", timeout=60) as answer:
            servers = json.load(answer)["Servers"]
        if any(row["Error"] or row["LastGap"] or not (row["Enabled"] or row["Unreachable"]) for row in servers):
            raise RuntimeError(f"the audit log is incomplete: {servers}")

    @override
    def put(self, member: int) -> Callable[[int], bytes]:
        self._require_complete()
        return super().put(member)


class WithoutHistory(Lictor):
    """Three Lictor servers that neither observe writes nor name their actors. No setting can do that."""

    name = "without the history"
    patch = """
import sys
if "agent" in sys.orig_argv:
    from node.observability.audit_log.actors import Actors
    from node.observability.history.recorder import Recorder
    Recorder.applied = lambda self, store, envelope, value, refusal, size: None
    Actors.for_log = lambda self, caller: ""
"""

    def __init__(self, directory: Path) -> None:
        (directory.parent / "sitecustomize.py").write_text(self.patch)
        # Lictor searches PYTHONPATH last, unless an entry has this package.
        (directory.parent / "raftstate").symlink_to(Path(__file__).parents[2] / "raftstate")
        with mock.patch.dict(os.environ, PYTHONPATH=str(directory.parent)):
            super().__init__(directory, 2500)

    @override
    def put(self, member: int) -> Callable[[int], bytes]:
        host, port = self.address(member)
        with urllib.request.urlopen(f"http://{host}:{port}/v1/history?limit=1", timeout=60) as answer:
            if json.load(answer)["Entries"]:
                raise RuntimeError("the history is still on")
        return super().put(member)


class Guarded(Lictor):
    """Three Lictor servers with ACLs enabled. Each write carries a token that permits it."""

    name = "with access control"
    rules = " ".join(f'{kind}_prefix "" {{ policy = "write" }}' for kind in ("key", "service", "node"))

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, 2500)
        self.stop()
        root, config = str(uuid.uuid4()), directory / "cluster.toml"
        (directory / "token").touch(0o600)
        (directory / "token").write_text(root)
        settings = '[cluster]\nacl_enabled = true\nacl_token_file = "token"\n'
        config.write_text(config.read_text().replace("[cluster]\n", settings, 1))
        self._run("cluster", "start", *self.nodes)
        self.token = ""
        wait_leader(self)
        self._ask(root, "/v1/acl/policy", {"Name": "writer", "Rules": self.rules})
        self.token = self._ask(root, "/v1/acl/token", {"Policies": [{"Name": "writer"}]})["SecretID"]

    def _ask(self, token: str, path: str, body: object) -> dict[str, str]:
        host, port = self.address(0)
        request = urllib.request.Request(
            f"http://{host}:{port}{path}", json.dumps(body).encode(), {"X-Consul-Token": token}, method="PUT"
        )
        with urllib.request.urlopen(request, timeout=10) as answer:
            found: dict[str, str] = json.load(answer)
            return found

    @override
    def put(self, member: int) -> Callable[[int], bytes]:
        return self._shown(super().put(member))

    @override
    def register(self, member: int) -> Callable[[int], bytes]:
        return self._shown(super().register(member))

    def _shown(self, make: Callable[[int], bytes]) -> Callable[[int], bytes]:
        header = f"\r\nX-Consul-Token: {self.token}\r\n\r\n".encode()
        return lambda number: make(number).replace(b"\r\n\r\n", header, 1)


def wait_leader(system: System, timeout_s: float = 30) -> int:
    """Wait for a leader and return it. Raises TimeoutError."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        member = system.leader()
        if member >= 0:
            return member
        time.sleep(0.05)
    raise TimeoutError(f"{system.name} has no leader after {timeout_s} s")


def _fixed(request: bytes, _number: int) -> bytes:
    return request


async def write_gap_s(system: System) -> float:
    """Kill the leader under a trickle of writes through the others; return the longest time without success."""
    leader = wait_leader(system)
    survivors = [member for member in range(3) if member != leader]
    deadline = time.perf_counter() + 15
    last_ok = killed_at = time.perf_counter()
    number, gap, killed = 10_000_000 + int(time.time() * 1000) % 1_000_000_000, 0.0, False
    while time.perf_counter() < deadline:
        member = survivors[number % 2]
        number += 1
        try:
            result = await asyncio.wait_for(
                run_load(
                    [system.address(member)],
                    functools.partial(_fixed, system.put(member)(number)),
                    connections=1,
                    seconds=5,
                    requests=1,
                ),
                0.4,
            )
            ok = bool(result.latencies_s)
        except OSError, TimeoutError:
            ok = False
        now = time.perf_counter()
        if ok:
            if killed:
                gap = max(gap, now - last_ok)
                if now - killed_at > 3:
                    break
            last_ok = now
        if not killed and now > deadline - 14.5:
            system.kill(leader)
            killed, killed_at, last_ok = True, time.perf_counter(), time.perf_counter()
    else:
        gap = float("inf")
    system.start(leader)
    return gap


@contextlib.contextmanager
def running(*makers: Callable[[Path], System]) -> Iterator[list[System]]:
    """Start the systems in temporary directories, and always stop them on exit."""
    systems: list[System] = []
    with tempfile.TemporaryDirectory(prefix="lictor-bench-") as root:
        try:
            for number, maker in enumerate(makers):
                directory = Path(root) / str(number)
                directory.mkdir()
                systems.append(maker(directory))
            yield systems
        finally:
            for system in systems:
                system.stop()


@contextlib.contextmanager
def busy_cores(processes_per_core: int) -> Iterator[None]:
    """Keep all cores busy with other processes."""
    with contextlib.ExitStack() as stack:
        for _ in range(processes_per_core * len(os.sched_getaffinity(0))):
            process = subprocess.Popen(["sh", "-c", "while kill -0 $PPID; do :; done"], start_new_session=True)
            stack.enter_context(process)
            stack.callback(process.kill)
        yield


def side(stack: contextlib.ExitStack, system: System, load: str) -> turns.Side:
    """Return the clients of a load. Each write creates a key or an instance."""
    kind, _, count = load.partition(":")
    leader = wait_leader(system)
    member = (leader + 1) % 3 if kind == "follower" else leader
    make = system.register(member) if kind == "register" else system.put(member)
    requests = map(make, itertools.count(LOADS.index(load) * 10**6))
    clients = Clients(system.address(member), requests, int(count), reconnects=kind == "connect")
    stack.callback(clients.close)
    if kind != "first":
        return turns.Meter(system.pids(), functools.partial(clients.send, TURN_REQUESTS))
    meter = turns.Meter(system.pids(), functools.partial(clients.send_and_close, TURN_REQUESTS))
    return lambda: meter()._replace(latencies_s=clients.first_latencies_s)


def measure(systems: list[System], options: argparse.Namespace) -> results.Figures:
    """Run and print all measurements. The first system counts as 1."""
    figures: results.Figures = defaultdict(dict)
    pairs = [(systems[1].name, systems[0].name)]
    for load in options.loads.split(","):
        with contextlib.ExitStack() as stack:
            sides = {system.name: side(stack, system, load) for system in systems}
            figures[load] = turns.compare(load, sides, pairs, options.limit, also=[turns.RATE, turns.P99])
    if options.kills:
        for system in systems:
            gaps = [asyncio.run(write_gap_s(system)) for _ in range(options.kills)]
            print(
                f"{system.name}: write gap at kill -9 of the leader, {options.kills} times: "
                f"median {statistics.median(gaps):.2f} s, worst {max(gaps):.2f} s"
            )
            figures["kill, s"] |= results.with_range(system.name, gaps)
    return figures


def main() -> None:
    """Parse the options and run."""
    parser = argparse.ArgumentParser(description=__doc__)
    turns.add_option(parser)
    parser.add_argument("--kills", type=int, default=8)
    parser.add_argument("--loads", default=",".join(LOADS), help="default: %(default)s")
    parser.add_argument("--busy", type=int, default=0, help="spinning processes for each core")
    parser.add_argument("--access-control", action="store_true", help="compare Lictor with and without it")
    parser.add_argument("--audit-log", action="store_true", help="compare Lictor with and without it")
    parser.add_argument("--history", action="store_true", help="compare Lictor with and without it")
    results.add_option(parser)
    options = parser.parse_args()
    if unknown := set(options.loads.split(",")) - set(LOADS):
        parser.error(f"there is no load {min(unknown)}; see --help")
    variant = WithAuditLog if options.audit_log else Guarded if options.access_control else None
    baseline = WithoutHistory if options.history else Etcd
    with running(*((Lictor, variant) if variant else (baseline, Lictor))) as systems, busy_cores(options.busy):
        figures = measure(systems, options)
    results.save(options.result, figures, etcd="etcd" if isinstance(systems[0], Etcd) else "")


if __name__ == "__main__":
    main()
