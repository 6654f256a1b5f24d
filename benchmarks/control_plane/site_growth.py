"""Measure how the cost of an operation grows with the site, beside the previous release and Consul.

    python -m benchmarks.control_plane.site_growth [--limit 10] [--sizes usual] [--operations keys,why]

The usual site has 100 services. Each has 3 instances with sidecars and checks, 5 intentions, 2 entries, 50 keys and 2
tokens that can read only its own data and the nodes. Two sidecars run. The large site has ten times as much. Each has
one server and one agent, and CPU time is that of both. Consul runs only the operations that it has.

After each change of a list, ten services' tokens read it from the server, or from the agent. A restart follows
``kill -9``. It is shorter once the server has been nearly idle for some seconds, and has taken a snapshot.
"""

import argparse
import http.client
import json
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import cache, partial
from itertools import cycle
from pathlib import Path
from typing import Any

import dns.message
import dns.query

from benchmarks.control_plane.growing_site import CALLEE, CALLER, GrowingSite, host, instance
from benchmarks.control_plane.overload_site import PATIENCE_S, Api
from benchmarks.support import results, three_systems, turns
from benchmarks.support.cpu_time import cpu_s
from benchmarks.support.http_clients import Clients
from raftstate.model.proxy.sidecar_headers import CHANGES_HEADER

SIZES = {"usual": 100, "large": 1000}
REPETITIONS = 10
SETTLE_S = 0.02
"""The work that an operation leaves for the next moment counts too."""
CPU_MS = "CPU ms"
LISTS = ("catalog/services", "catalog/nodes", "health/state/any", f"health/service/{CALLEE}")
Operation = Callable[[GrowingSite], turns.Turn]


def _turn(site: GrowingSite, work: Callable[[], object], operations: int = 1) -> turns.Turn:
    """Return the CPU time of the nodes for some work."""
    before_s = cpu_s(site.nodes.pids.values())
    work()
    time.sleep(SETTLE_S)
    return turns.Turn(operations, {CPU_MS: 1e3 * (cpu_s(site.nodes.pids.values()) - before_s)})


def _command(*words: str, codes: tuple[int, ...] = (0,)) -> Operation:
    return lambda site: _turn(site, partial(site.command, *words, codes=codes))


def _get(site: GrowingSite, api: Api, path: str, tokens: list[str]) -> turns.Turn:
    requests = (f"GET /v1/{path} HTTP/1.1\r\nHost: node\r\nX-Consul-Token: {token}\r\n\r\n" for token in tokens)
    client = Clients((api.host, api.port), map(str.encode, requests), 1)
    return _turn(site, partial(client.send_and_close, len(tokens)), len(tokens))


def _narrow(path: str, *, at_agent: bool = False) -> Operation:
    def read(site: GrowingSite) -> turns.Turn:
        site.change_lists()
        time.sleep(SETTLE_S)
        return _get(site, site.agent if at_agent else site.server, path, site.tokens[:REPETITIONS])

    return read


def _privileged(path: str, repetitions: int = 1) -> Operation:
    return lambda site: _get(site, site.server, path, [site.server.token] * repetitions)


def _register(site: GrowingSite) -> turns.Turn:
    """Register instances one after another, after lists and DNS names were read. Those reads do not count."""
    for path in LISTS:
        _get(site, site.server, path, [site.server.token])
    for name in site.names[:REPETITIONS]:
        question = dns.message.make_query(f"{name}.service.consul.", "A")
        dns.query.udp(question, site.server.host, PATIENCE_S, site.nodes.dns_port)

    def register() -> None:
        for number in range(REPETITIONS):
            row = {"ID": "job", "Service": f"job-{number}", "Port": 1000 + next(site.numbers)}
            site.server.call("catalog/register", host(number) | {"Service": row})

    return _turn(site, register, REPETITIONS)


def _register_check(site: GrowingSite) -> turns.Turn:
    """Change checks one after another, after a cached read of all checks. That read does not count."""
    _get(site, site.server, "health/state/any?cached", [site.server.token])

    def register() -> None:
        for number in range(REPETITIONS):
            row = {"CheckID": "job", "Name": "job", "Status": "passing", "Output": str(next(site.numbers))}
            site.server.call("catalog/register", host(number) | {"Check": row})

    return _turn(site, register, REPETITIONS)


@cache
def _stream(site: GrowingSite) -> tuple[http.client.HTTPResponse, Iterator[int]]:
    """Open a sidecar's stream, with a tenth of the services as its upstreams. Return it, and ports to announce."""
    names = [CALLEE, *site.names[2 : len(site.names) // 10 + 1]]
    upstreams = [{"DestinationName": name, "LocalBindPort": 10_000 + at} for at, name in enumerate(names)]
    site.agent.call("agent/service/register", {"ID": "app", "Name": CALLER, "Port": 8080})
    proxy = {"DestinationServiceName": CALLER, "DestinationServiceID": "app", "Upstreams": upstreams}
    body = {"ID": "app-sidecar-proxy", "Name": f"{CALLER}-sidecar-proxy", "Kind": "connect-proxy", "Port": 21_000}
    connection = site.stack.enter_context(closing(http.client.HTTPConnection(*site.agent[:2], timeout=PATIENCE_S)))
    headers = {"X-Consul-Token": site.agent.token, CHANGES_HEADER: "1"}
    path = "/v1/agent/connect/proxy/app-sidecar-proxy/stream"
    connection.request("POST", path, json.dumps(body | {"Proxy": proxy}), headers)
    response = connection.getresponse()
    if response.status != 200:
        raise OSError(f"{path}: {response.status} {response.read()[:200]!r}")
    return response, cycle(range(30_000, 60_000))


def _change_upstream(site: GrowingSite) -> turns.Turn:
    """Change an instance of an upstream, and wait each time until the stream has the change."""
    lines, ports = _stream(site)

    def change() -> None:
        for _ in range(REPETITIONS):
            port = next(ports)
            _, sidecar = instance(CALLEE, 0, port)
            site.agent.call("catalog/register", host(0) | {"Service": sidecar})
            if not any(b":%d," % port in line for line in lines):
                raise OSError("the sidecar's stream has ended")

    return _turn(site, change, REPETITIONS)


def _stall(site: GrowingSite) -> turns.Turn:
    """Change every intention and entry. Return the most CPU time that the leader uses before it responds."""
    statistics = Path(f"/proc/{site.nodes.pids[site.server]}/schedstat")

    def main_thread_ms() -> float:
        return int(statistics.read_text().split()[0]) / 1e6

    longest_ms = 0.0
    process = site.start("apply", "-f", site.write_entries())
    while process.poll() is None:
        before_ms = main_thread_ms()
        site.server.call("status/leader")
        longest_ms = max(longest_ms, main_thread_ms() - before_ms)
        time.sleep(0.005)
    site.finish(process)
    return turns.Turn(1, {CPU_MS: longest_ms})


def _restart(site: GrowingSite) -> turns.Turn:
    """Return the CPU time of a killed server, from its start until it has accepted a write."""
    site.nodes.restart(site.server, site.program)
    site.server.insist("kv/ready", next(site.numbers))
    return turns.Turn(1, {CPU_MS: 1e3 * cpu_s([site.nodes.pids[site.server]])})


def _applied_index(own: dict[str, Any]) -> int:
    return int(own["Stats"]["raft"]["applied_index"])


def _catch_up(site: GrowingSite) -> turns.Turn:
    """Return the CPU time of a new server, from its start until it has the latest write. It never gets a vote."""
    autopilot = "operator/autopilot/configuration"
    site.server.insist(autopilot, site.server.insist(autopilot) | {"ServerStabilizationTime": "1h"})
    key = f"kv/ready/{next(site.numbers)}"
    site.server.insist(key, 1)
    index = _applied_index(site.server.insist("agent/self"))
    follower = site.nodes.start_follower(site.program)
    follower.insist("agent/self", until=lambda own: _applied_index(own) >= index)  # or the leader may serve the key
    follower.insist(f"{key}?stale")
    used_s = cpu_s([site.nodes.pids[follower]])
    name = follower.insist("agent/self")["Config"]["NodeName"]
    site.nodes.kill(follower)
    with suppress(OSError):  # it only spares the leader its attempts to reach the follower
        site.server.call(f"agent/force-leave/{name}", method="PUT")
    return turns.Turn(1, {CPU_MS: 1e3 * used_s})


IN_CONSUL: dict[str, Operation] = {
    "keys": _narrow("kv/app/?recurse"),
    "intentions": _narrow("connect/intentions"),
    "checks": _narrow("health/state/any"),
    "agent-keys": _narrow("kv/app/?recurse", at_agent=True),
    "agent-intentions": _narrow("connect/intentions", at_agent=True),
    "agent-checks": _narrow("health/state/any", at_agent=True),
    "metrics": _privileged("agent/metrics", REPETITIONS),
    "prometheus": _privileged("agent/metrics?format=prometheus", REPETITIONS),
    "tokens": _privileged("acl/tokens", 3),
    "register": _register,
    "register-check": _register_check,
}
ONLY_IN_LICTOR: dict[str, Operation] = {
    "history": lambda site: _get(site, site.agent, "history", site.tokens[:1]),
    "key-history": _command("history", f"key/app/{CALLEE}/key-0"),
    "why": _command("why", CALLER, CALLEE, codes=(0, *range(10, 28))),
    "show": _command("services", "show", CALLEE),
    "topology": _privileged(f"internal/ui/service-topology/{CALLEE}"),
    "usage": _command("operator", "usage"),
    "apply": _stall,
    "upstream": _change_upstream,
}
STARTS: dict[str, Operation] = {"restart": _restart, "catch-up": _catch_up}
OPERATIONS = IN_CONSUL | ONLY_IN_LICTOR | STARTS
"""In the order in which they run: the later ones would disturb the earlier ones."""
COLD = ("apply", *STARTS)
"""These need no warm-up: the site was filled with the first, and the others measure a new process."""


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    turns.add_option(parser)
    some_of = three_systems.some_of
    parser.add_argument("--operations", type=some_of(OPERATIONS), default=[*OPERATIONS], help=", ".join(OPERATIONS))
    parser.add_argument("--sizes", type=some_of(SIZES), default=[*SIZES], help=", ".join(SIZES))
    three_systems.add_options(parser)
    results.add_option(parser)
    return parser.parse_args()


def _start_sites(stack: ExitStack, programs: dict[str, str], sizes: list[str]) -> dict[tuple[str, str], GrowingSite]:
    def start(name: str, size: str) -> GrowingSite:
        print(f"starting {name}, {size} …", flush=True)
        return GrowingSite(stack, programs[name], SIZES[size], is_consul=name == "Consul")

    with ThreadPoolExecutor(2) as pool:
        names = filter(programs.get, programs)
        started = {(name, size): pool.submit(start, name, size) for name in names for size in sizes}
    return {key: site.result() for key, site in started.items()}


def main() -> None:
    options = _options()
    figures = {}
    with ExitStack() as stack:
        programs = three_systems.programs(stack, options)
        rows = [row for row in OPERATIONS if row in options.operations]
        if ONLY_IN_LICTOR.keys() >= set(rows):
            programs["Consul"] = ""
        sites = _start_sites(stack, programs, options.sizes)
        pairs = [(f"{name} large", f"{name} usual") for name in ("Lictor", "baseline")]
        systems = (("Lictor", "Consul"), ("baseline", "Consul"), ("Lictor", "baseline"))
        pairs += [(f"{ours} {size}", f"{theirs} {size}") for ours, theirs in systems for size in SIZES]
        for row in rows:
            sides = {
                f"{name} {size}": partial(OPERATIONS[row], site)
                for (name, size), site in sites.items()
                if name != "Consul" or row not in ONLY_IN_LICTOR
            }
            figures[row] = turns.compare(row, sides, pairs, options.limit, [CPU_MS], warms_up=row not in COLD)
        results.save(options.result, figures, Consul=programs["Consul"], Lictor=programs["baseline"])


if __name__ == "__main__":
    main()
