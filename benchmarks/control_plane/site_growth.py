"""Measure how the cost of an operation grows with the site, beside the previous release and Consul.

    python -m benchmarks.control_plane.site_growth [--limit 10] [--operations why,usage]

The usual site has 100 services, each with 3 instances and their sidecars, 5 intentions, 2 entries, a policy and a
token. One sidecar's stream is open, with a tenth of the services as its upstreams. The large site has ten times as
much. Each has one server and one agent, and CPU time is that of both. Consul runs only the operations that it has.
"""

import argparse
import http.client
import json
import os
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from itertools import batched, count
from pathlib import Path
from typing import Any

from benchmarks.control_plane.overload_site import PATIENCE_S, READ_RULES, Site, new_token
from benchmarks.support import results, three_systems, turns
from benchmarks.support.cpu_time import cpu_s
from raftstate.model.proxy.sidecar_headers import CHANGES_HEADER

SIZES = {"usual": 100, "large": 1000}
INSTANCES = 3
SOURCES = 5
REPETITIONS = 10
SETTLE_S = 0.1
"""The work that an operation leaves for the next moment counts too."""
CALLER = "service-1"
CALLEE = "service-0"
CPU_MS = "CPU ms"


def _instance(service: str, number: int, port: int) -> Iterator[dict[str, Any]]:
    """Yield the registrations of an instance and of its sidecar."""
    id = f"{service}-{number}"
    proxy = {"DestinationServiceName": service, "DestinationServiceID": id}
    yield {"ID": id, "Service": service, "Port": 8080}
    yield {
        "ID": f"{id}-sidecar-proxy",
        "Service": f"{service}-sidecar-proxy",
        "Kind": "connect-proxy",
        "Port": port,
        "Proxy": proxy,
    }


def _node(number: int) -> dict[str, str]:
    return {"Node": f"host-{number}", "Address": f"127.1.{number // 250}.{number % 250 + 1}"}


class Mesh:
    """A filled site, and the operations on it."""

    def __init__(self, stack: ExitStack, program: str, services: int, *, is_consul: bool) -> None:
        self._directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._program = program
        self._names = [f"service-{number}" for number in range(services)]
        self._ports = count(30_000)
        self._versions = count(1)
        self.site = stack.enter_context(Site(self._directory, agents=1, servers=1))
        self.site.start(program, program)
        self._agent = self.site.agents[0]
        self._fill()
        if not is_consul:
            self._apply()
            self._stream = self._open_stream(stack)

    def _fill(self) -> None:
        hosts = len(self._names) // 2
        self.site.write({"Node": {"Verb": "set", "Node": _node(number)}} for number in range(hosts))
        self.site.write(
            {"Service": {"Verb": "set", "Node": f"host-{(INSTANCES * at + number) % hosts}", "Service": row}}
            for at, name in enumerate(self._names)
            for number in range(INSTANCES)
            for row in _instance(name, number, 21_000 + at)
        )
        leader = self.site.leader()

        def add_token(name: str) -> None:
            new_token(leader, leader.insist("acl/policy", {"Name": name, "Rules": READ_RULES})["ID"])

        with ThreadPoolExecutor(8) as pool:
            list(pool.map(add_token, self._names))

    def _open_stream(self, stack: ExitStack) -> http.client.HTTPResponse:
        names = [CALLEE, *self._names[2 : len(self._names) // 10 + 1]]
        upstreams = [{"DestinationName": name, "LocalBindPort": 10_000 + at} for at, name in enumerate(names)]
        self._agent.call("agent/service/register", {"ID": "app", "Name": CALLER, "Port": 8080})
        proxy = {"DestinationServiceName": CALLER, "DestinationServiceID": "app", "Upstreams": upstreams}
        body = {"ID": "app-sidecar-proxy", "Name": f"{CALLER}-sidecar-proxy", "Kind": "connect-proxy", "Port": 21_000}
        connection = stack.enter_context(closing(http.client.HTTPConnection(*self._agent[:2], timeout=PATIENCE_S)))
        headers = {"X-Consul-Token": self._agent.token, CHANGES_HEADER: "1"}
        path = "/v1/agent/connect/proxy/app-sidecar-proxy/stream"
        connection.request("POST", path, json.dumps(body | {"Proxy": proxy}), headers)
        response = connection.getresponse()
        if response.status != 200:
            raise OSError(f"{path}: {response.status} {response.read()[:200]!r}")
        return response

    def _run(self, *words: str) -> subprocess.Popen[bytes]:
        agent = self._agent
        environment = {"CONSUL_HTTP_ADDR": f"{agent.host}:{agent.port}", "CONSUL_HTTP_TOKEN": agent.token}
        return subprocess.Popen([self._program, *words], env=os.environ | environment, stdout=subprocess.DEVNULL)

    def command(self, *words: str, codes: tuple[int, ...] = (0,)) -> None:
        """Run a command. Raises OSError if it exits with another code."""
        if (code := self._run(*words).wait()) not in codes:
            raise OSError(f"{' '.join(words)} exited with {code}")

    def register(self) -> None:
        """Register instances, one after another."""
        for number in range(REPETITIONS):
            row = {"ID": f"job-{next(self._versions)}", "Service": f"job-{number}", "Port": 8080}
            self._agent.call("catalog/register", _node(number) | {"Service": row})

    def change_upstream(self) -> None:
        """Change an instance of an upstream, and wait each time until the stream has the change."""
        for _ in range(REPETITIONS):
            port = next(self._ports)
            _, sidecar = _instance(CALLEE, 0, port)
            self._agent.call("catalog/register", _node(0) | {"Service": sidecar})
            if not any(b":%d," % port in line for line in self._stream):
                raise OSError("the sidecar's stream has ended")

    def topology(self) -> None:
        """Read one service's topology."""
        self._agent.call(f"internal/ui/service-topology/{CALLEE}")

    def _entries(self) -> Iterator[dict[str, Any]]:
        meta = {"version": str(next(self._versions))}
        for at, name in enumerate(self._names):
            callers = (self._names[(at + distance) % len(self._names)] for distance in range(1, SOURCES + 1))
            sources = [{"Name": caller, "Action": "allow", "Description": meta["version"]} for caller in callers]
            yield {"Kind": "service-defaults", "Name": name, "Protocol": "http", "Meta": meta}
            yield {"Kind": "service-resolver", "Name": name, "ConnectTimeout": "3s", "Meta": meta}
            yield {"Kind": "service-intentions", "Name": name, "Sources": sources}

    def _apply(self) -> float:
        """Change every intention and entry. Return the most CPU seconds that the leader uses before it responds."""
        folder = self._directory / "mesh"
        folder.mkdir(exist_ok=True)
        for number, entries in enumerate(batched(self._entries(), 300, strict=False)):
            (folder / f"{number}.json").write_text(json.dumps({"ConfigEntries": entries}))
        leader = self.site.leader()
        longest_s = 0.0
        process = self._run("apply", "-f", str(folder))
        while process.poll() is None:
            before_s = self._loop_cpu_s()
            leader.call("status/leader")
            longest_s = max(longest_s, self._loop_cpu_s() - before_s)
            time.sleep(0.005)
        if process.returncode not in (0, 7):  # 7: the stream does not confirm what it has received
            raise OSError(f"apply exited with {process.returncode}")
        return longest_s

    def _loop_cpu_s(self) -> float:
        """Return the CPU time of the server's main thread."""
        return int(Path(f"/proc/{self.site.pids[self.site.servers[0]]}/schedstat").read_text().split()[0]) / 1e9

    def stall(self) -> turns.Turn:
        """Return the leader's longest stall during an ``apply``."""
        return turns.Turn(1, {CPU_MS: 1e3 * self._apply()})

    def turn(self, operation: Callable[[Mesh], None]) -> turns.Turn:
        """Return the CPU time of the nodes for an operation."""
        before_s = cpu_s(self.site.pids.values())
        operation(self)
        time.sleep(SETTLE_S)
        return turns.Turn(1, {CPU_MS: 1e3 * (cpu_s(self.site.pids.values()) - before_s)})


def _timed(operation: Callable[[Mesh], None]) -> Callable[[Mesh], turns.Turn]:
    return lambda mesh: mesh.turn(operation)


OPERATIONS: dict[str, Callable[[Mesh], turns.Turn]] = {
    "upstream": _timed(Mesh.change_upstream),
    "why": _timed(lambda mesh: mesh.command("why", CALLER, CALLEE, codes=(0, *range(10, 28)))),
    "topology": _timed(Mesh.topology),
    "usage": _timed(lambda mesh: mesh.command("operator", "usage")),
    "tokens": _timed(lambda mesh: mesh.command("acl", "token", "list")),
    "register": _timed(Mesh.register),
    "apply": Mesh.stall,
}
IN_CONSUL = ("tokens", "register")


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    turns.add_option(parser)
    parser.add_argument(
        "--operations", type=three_systems.some_of(OPERATIONS), default=list(OPERATIONS), help=", ".join(OPERATIONS)
    )
    three_systems.add_options(parser)
    results.add_option(parser)
    return parser.parse_args()


def main() -> None:
    options = _options()
    figures = {}
    with ExitStack() as stack:
        programs = three_systems.programs(stack, options)
        meshes = {}
        for name in filter(programs.get, programs):
            for size, services in SIZES.items():
                print(f"starting {name}, {size} …", flush=True)
                meshes[name, size] = Mesh(stack, programs[name], services, is_consul=name == "Consul")
        pairs = [(f"{name} large", f"{name} usual") for name in programs]
        for row in options.operations:
            sides = {
                f"{name} {size}": partial(OPERATIONS[row], mesh)
                for (name, size), mesh in meshes.items()
                if name != "Consul" or row in IN_CONSUL
            }
            figures[row] = turns.compare(row, sides, pairs, options.limit, [CPU_MS])
        results.save(options.result, figures, Consul=options.consul, Lictor=programs["baseline"])


if __name__ == "__main__":
    main()
