"""What a mostly idle host costs, beside Consul: memory, idle CPU, commands and starts.

    CONSUL_PROGRAM=consul python -m benchmarks.control_plane.footprint [--services 20] [--rounds 3] [--limit 40]

Each round runs three setups in turn: a shared proxy, separate sidecars, and Consul's built-in proxies. Each has a
``-dev`` agent, and a ring of TCP services that call the next one. The last rows are the latency of the other services
while one is saturated. Commands and starts have their own, short rounds, so that both products see the same machine.
``--limit 0`` omits them, and ``--rounds 0`` omits the rest.
"""

import argparse
import asyncio
import http.client
import multiprocessing
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import override

import psutil

from benchmarks.support import results, turns
from benchmarks.support.cpu_time import cpu_s
from benchmarks.support.http_load import Result, run_load
from cli.api.client import Api
from cli.errors import UserFacingError
from cli.local.cluster.ports import free_ports
from cli.terminal.output import echo
from node.host.installation import LICTOR

SHARED, SEPARATE, CONSUL = "Lictor, -all", "Lictor, separate", "Consul"
SINGLE = "Lictor"
MEMORY, IDLE_CPU = "Memory (PSS) of the sidecars, MiB", "Idle CPU of those and their agent, ms/s"
KV_GET = "`kv get`, ms"
AGENT_START, SIDECAR_START = "Start of a `-dev` agent, ms", "Start of one sidecar, ms"
QUIET_P99, BUSY_P99 = "p99 of calls, none saturated, ms", "p99 of the others, one saturated, ms"
FAILED, BUSY_RATE = "Failed calls of the others, all rounds", "Requests/s of the saturated service"
STARTS = (KV_GET, AGENT_START, SIDECAR_START)
READY_S, SETTLE_S = 180.0, 3.0
LOAD_CONNECTIONS = 64
REQUEST, RESPONSE = b"GET / HTTP/1.1\r\nHost: app\r\n\r\n", b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


class _App(asyncio.Protocol):
    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport, self._pending = transport, b""

    @override
    def data_received(self, data: bytes) -> None:
        *requests, self._pending = (self._pending + data).split(b"\r\n\r\n")
        self._transport.write(RESPONSE * len(requests))


def _serve_app(sock: socket.socket) -> None:
    async def serve() -> None:
        await (await asyncio.get_running_loop().create_server(_App, sock=sock)).serve_forever()

    asyncio.run(serve())


@contextmanager
def _app() -> Iterator[int]:
    """Run an HTTP server in another process, and yield its port."""
    with socket.create_server(("127.0.0.1", 0)) as sock:
        process = multiprocessing.Process(target=_serve_app, args=(sock,))
        process.start()
        try:
            yield sock.getsockname()[1]
        finally:
            process.terminate()
            process.join()


def _saturate(port: int, seconds: float) -> Result:
    return asyncio.run(
        run_load([("127.0.0.1", port)], lambda _: REQUEST, connections=LOAD_CONNECTIONS, seconds=seconds)
    )


def _call(connection: http.client.HTTPConnection) -> bool:
    try:
        connection.request("GET", "/")
        return connection.getresponse().read() == b"ok"
    except OSError, http.client.HTTPException:
        connection.close()
        return False


def _responds(port: int) -> bool:
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=10)) as connection:
        return _call(connection)


def _probe(ports: Sequence[int], seconds: float) -> Result:
    """Call the ports in turn, over one established connection each."""
    result = Result(seconds)
    with ExitStack() as stack:
        connections = [
            stack.enter_context(closing(http.client.HTTPConnection("127.0.0.1", port, timeout=10))) for port in ports
        ]
        result.errors += ["connect" for connection in connections if not _call(connection)]
        ends_at = time.perf_counter() + seconds
        while time.perf_counter() < ends_at:
            for connection in connections:
                began = time.perf_counter()
                if _call(connection):
                    result.latencies_s.append(time.perf_counter() - began)
                else:
                    result.errors.append("call")
                time.sleep(0.002)
    return result


class Setup:
    """One product's agent and proxies."""

    def __init__(self, name: str, program: Sequence[str], directory: Path, services: int) -> None:
        self._name, self._program, self._log = name, program, directory / "log"
        self._ring = [f"s{number}" for number in range(services)]
        ports = iter(free_ports(24000, 2 * services + 6))
        self._agent_ports = [next(ports) for _ in range(4)]
        self._ports = {service: (next(ports), next(ports)) for service in (*self._ring, "single")}
        """Of the mesh listener, and of the upstream."""
        self._api = Api(f"127.0.0.1:{self._agent_ports[0]}", wait_s=1.0)
        self._environment = {
            **os.environ,
            "CONSUL_HTTP_ADDR": self._api.address,
            "LICTOR_HTTP_ADDR": self._api.address,
        }

    def measure(self, idle_s: float, load_s: float) -> dict[str, float]:
        """Return the memory, idle CPU time and latencies of the whole ring."""
        with ExitStack() as stack:
            quiet_app, busy_app = stack.enter_context(_app()), stack.enter_context(_app())
            agent = stack.enter_context(self._running("agent", "-dev", *self._agent_flags()))
            self._wait_for(self._accepts_writes)
            self._register(quiet_app, busy_app)
            commands = [self._sidecar(service) for service in self._ring]
            if self._name == SHARED:
                commands = [("connect", "-all", "-exclude", "single")]
            proxies = [stack.enter_context(self._running(*command)) for command in commands]
            upstreams = [self._ports[service][1] for service in self._ring]
            for port in upstreams:
                self._wait_for(partial(_responds, port), poll_s=0.2)
            time.sleep(SETTLE_S)
            before = cpu_s([agent, *proxies])
            time.sleep(idle_s)
            figures = {IDLE_CPU: (cpu_s([agent, *proxies]) - before) / idle_s * 1000}
            figures[MEMORY] = sum(psutil.Process(pid).memory_full_info().pss for pid in proxies) / 2**20
            return figures | self._latencies(upstreams[0], upstreams[2:-1], load_s)

    def measure_starts(self) -> dict[str, float]:
        """Return the times of starts and commands, with a ring of one service that calls itself."""
        (service,) = self._ring
        with ExitStack() as stack:
            app = stack.enter_context(_app())
            began = time.perf_counter()
            stack.enter_context(self._running("agent", "-dev", *self._agent_flags()))
            self._wait_for(self._accepts_writes)
            figures = {AGENT_START: (time.perf_counter() - began) * 1000}
            self._register(app, app, check_interval="1s")
            stack.enter_context(self._running(*self._sidecar(service), stop=subprocess.Popen.kill))
            self._wait_for(partial(_responds, self._ports[service][1]), poll_s=0.2)
            figures[KV_GET] = self._command_s("kv", "get", "key") * 1000
            figures[SIDECAR_START] = self._sidecar_start_s() * 1000
            return figures

    def _latencies(self, busy: int, others: Sequence[int], seconds: float) -> dict[str, float]:
        """``others`` involve neither the caller nor the destination of the saturating load."""
        quiet = _probe(others, seconds)
        with ProcessPoolExecutor(1) as pool:
            saturating = pool.submit(_saturate, busy, seconds + 2)
            time.sleep(1)
            beside, load = _probe(others, seconds), saturating.result()
        if load.errors:
            raise SystemExit(f"{self._name}: the saturating load failed: {load.errors[0]}")
        return {
            QUIET_P99: quiet.percentile_ms(0.99),
            BUSY_P99: beside.percentile_ms(0.99),
            FAILED: len(quiet.errors) + len(beside.errors),
            BUSY_RATE: load.rate,
        }

    def _agent_flags(self) -> list[str]:
        http, server, serf, wan = self._agent_ports
        gossip = f"serf_lan = {serf} serf_wan = {wan}" if self._name == CONSUL else ""
        ports = f"ports {{ http = {http} server = {server} dns = -1 grpc = -1 {gossip} }}"
        return ["-bind", "127.0.0.1", "-log-level", "info", "-hcl", ports]

    def _sidecar(self, service: str) -> tuple[str, ...]:
        return "connect", *(("proxy",) if self._name == CONSUL else ()), "-sidecar-for", service

    def _accepts_writes(self) -> bool:
        with suppress(UserFacingError):
            return bool(self._api.get("/v1/status/leader").json() and self._api.put("/v1/kv/key", b"value").json())
        return False

    def _register(self, quiet_app: int, busy_app: int, check_interval: str = "") -> None:
        api = Api(self._api.address)
        api.write("POST", "/v1/connect/intentions", {"SourceName": "*", "DestinationName": "*", "Action": "allow"})
        targets = dict(zip(self._ring, (*self._ring[1:], self._ring[0]), strict=True)) | {"single": self._ring[0]}
        for service, (public, local) in self._ports.items():
            proxy = {"Upstreams": [{"DestinationName": targets[service], "LocalBindPort": local}]}
            port = busy_app if service == targets[self._ring[0]] else quiet_app
            sidecar = {"Port": public, "Proxy": proxy}
            if check_interval:
                sidecar["Check"] = {"TCP": f"127.0.0.1:{public}", "Interval": check_interval}
            connect = {"SidecarService": sidecar}
            api.put("/v1/agent/service/register", {"Name": service, "Port": port, "Connect": connect})

    def _command_s(self, *words: str) -> float:
        began = time.perf_counter()
        subprocess.run([*self._program, *words], env=self._environment, check=True, capture_output=True)
        return time.perf_counter() - began

    def _sidecar_start_s(self) -> float:
        """Return the time from the start of a separate sidecar to the first response through its upstream."""
        began = time.perf_counter()
        with self._running(*self._sidecar("single"), stop=subprocess.Popen.kill):
            self._wait_for(partial(_responds, self._ports["single"][1]))
            return time.perf_counter() - began

    @contextmanager
    def _running(
        self, *words: str, stop: Callable[[subprocess.Popen[bytes]], None] = subprocess.Popen.terminate
    ) -> Iterator[int]:
        with (
            self._log.open("ab") as log,
            subprocess.Popen([*self._program, *words], env=self._environment, stdout=log, stderr=log) as process,
        ):
            try:
                yield process.pid
            finally:
                stop(process)
                with suppress(subprocess.TimeoutExpired):
                    process.wait(15)
                process.kill()

    def _wait_for(self, condition: Callable[[], bool], poll_s: float = 0.005) -> None:
        deadline = time.monotonic() + READY_S
        while not condition():
            if time.monotonic() > deadline:
                raise SystemExit(f"{self._name} is not ready. Its log ends with:\n{self._log.read_text()[-3000:]}")
            time.sleep(poll_s)


def table(figures: dict[str, dict[str, list[float]]]) -> Iterator[str]:
    """Yield a Markdown table of the medians. ``figures`` are by setup and row."""
    first = next(iter(figures))
    header = ["", *figures]
    yield f"| {' | '.join(header)} |"
    yield "|---" * len(header) + "|"
    for row in figures[first]:
        values = {name: (sum if row == FAILED else statistics.median)(rows[row]) for name, rows in figures.items()}
        cells = [f"{value:,.0f}" if value >= 100 or row == FAILED else f"{value:.1f}" for value in values.values()]
        yield f"| {' | '.join([row, *cells])} |"


def compare(
    programs: dict[str, Sequence[str]], services: int, rounds: int, measure: Callable[[Setup], dict[str, float]]
) -> results.Figures:
    """Measure each setup in turn, and print the table."""
    figures: dict[str, dict[str, list[float]]] = {name: defaultdict(list) for name in programs}
    for number in range(rounds):
        for name, program in programs.items():
            print(f"round {number + 1}: {name}", file=sys.stderr)
            with tempfile.TemporaryDirectory() as directory:
                for row, value in measure(Setup(name, program, Path(directory), services)).items():
                    figures[name][row].append(value)
    if rounds:
        echo("\n".join(table(figures)))
    medians = results.medians(figures)
    if FAILED in medians:
        medians[FAILED] = {name: sum(rows[FAILED]) for name, rows in figures.items()}
    return medians


def _start_turn(name: str, program: Sequence[str]) -> turns.Turn:
    with tempfile.TemporaryDirectory() as directory:
        return turns.Turn(1, Setup(name, program, Path(directory), 1).measure_starts())


def main() -> None:
    """Run the benchmark, and print its tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--services", type=int, default=20, help="at least 4")
    parser.add_argument("--rounds", type=int, default=3)
    turns.add_option(parser)
    parser.add_argument("--idle-seconds", type=float, default=30.0)
    parser.add_argument("--load-seconds", type=float, default=10.0)
    results.add_option(parser)
    options = parser.parse_args()
    if options.services < 4:
        parser.error("--services must be at least 4")
    script = Path(sys.executable).with_name("lictor")
    lictor = (str(script),) if script.exists() else LICTOR
    peer = {}
    if consul := results.find_program("consul"):
        peer[CONSUL] = (consul,)
    else:
        echo("Consul was not found, so it is left out. Set CONSUL_PROGRAM")
    measure = partial(Setup.measure, idle_s=options.idle_seconds, load_s=options.load_seconds)
    figures = compare({SHARED: lictor, SEPARATE: lictor, **peer}, options.services, options.rounds, measure)
    if options.limit:
        sides = {name: partial(_start_turn, name, program) for name, program in {SINGLE: lictor, **peer}.items()}
        columns = turns.compare("starts", sides, [(SINGLE, CONSUL)], options.limit, STARTS)
        for row in STARTS:
            figures[row] = {key.replace(row, "ms"): value for key, value in columns.items() if row in key}
    results.save(options.result, figures, Consul=consul)


if __name__ == "__main__":
    main()
