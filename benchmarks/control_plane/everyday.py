"""Measure the small requests that applications send to their agent, beside Consul.

    python -m benchmarks.control_plane.everyday [--seconds 1] [--rounds 5] [--clients 16] [--requests read,read:1]

Each system has three servers and one agent, with ACLs. The clients' token covers only their keys, their service and
their node's sessions, and no two clients use the same key or session. The systems take turns, and the table has the
medians of the rounds. CPU time is that of all four nodes. ``CONSUL_PROGRAM`` names Consul, unless it is on the PATH.

A row such as ``read:1`` has its own number of clients. Concurrent requests share batches, which hides what a lone one
costs. Each write changes a value, and the run fails unless Lictor's history records these values.

Batches keep reads on one core. Limiting a batch to six requests gave 17% more reads, but cost writes 30% more CPU.
"""

from __future__ import annotations

import argparse
import base64
import json
import re
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import NamedTuple

import uvloop

from benchmarks.control_plane.overload_site import Site, new_token
from benchmarks.support import results
from benchmarks.support.cpu_time import cpu_s, time_slices
from benchmarks.support.http_load import run_load

KEYS = 512
SESSIONS = 64
INSTANCES = 3
WARM_UP_S = 0.5
VALUE = b"x" * 256
RULES = """
key_prefix "app/" { policy = "write" }
session "node-4" { policy = "write" }
service_prefix "web" { policy = "write" }
node_prefix "" { policy = "read" }
node_prefix "host-" { policy = "write" }
"""


class Request(NamedTuple):
    method: str
    path: str
    body: bytes = b""


def _value(number: int) -> bytes:
    return b"%256d" % number


def _transaction(number: int) -> bytes:
    key = f"app/txn/{number % KEYS}"
    write = {"Verb": "set", "Key": key, "Value": base64.b64encode(_value(number)).decode(), "Flags": number}
    return json.dumps([{"KV": {"Verb": "check-not-exists", "Key": "app/none"}}, {"KV": write}]).encode()


def _registration(service: str, number: int) -> dict[str, object]:
    instance = {"Service": service, "Port": 1 + number % 60_000}
    return {"Node": f"host-{number % SESSIONS}", "Address": "127.1.0.1", "Service": instance}


def _mixed(number: int, session: str) -> Request:
    kinds = ("read", "flags", "read", "health", "consistent", "renew", "read", "txn", "list")
    return REQUESTS[kinds[number % len(kinds)]](number, session)


REQUESTS: dict[str, Callable[[int, str], Request]] = {
    "put-at-leader": lambda n, _: Request("PUT", f"kv/app/put/{n % KEYS}", _value(n)),
    "flags": lambda n, _: Request("PUT", f"kv/app/put/{n % KEYS}?flags={n}", _value(n)),
    "cas": lambda n, _: Request("PUT", f"kv/app/cas/{n}?cas=0", VALUE),
    "lock": lambda n, session: Request("PUT", f"kv/app/lock/{session}?acquire={session}", _value(n)),
    "txn": lambda n, _: Request("PUT", "txn", _transaction(n)),
    "read": lambda n, _: Request("GET", f"kv/app/read/{n % KEYS}/value"),
    "consistent": lambda n, _: Request("GET", f"kv/app/read/{n % KEYS}/value?consistent"),
    "renew": lambda _, session: Request("PUT", f"session/renew/{session}"),
    "stale": lambda n, _: Request("GET", f"kv/app/read/{n % SESSIONS}/value?stale"),
    "list": lambda n, _: Request("GET", f"kv/app/read/{n % KEYS}/?recurse"),
    "health": lambda n, _: Request("GET", f"health/service/web-{n % SESSIONS}?passing"),
    "register": lambda n, _: Request("PUT", "catalog/register", json.dumps(_registration("web", n)).encode()),
    "mixed": _mixed,
}
"""Each returns the n-th request, given a session."""
ROWS = [*REQUESTS, "read:1", "flags:1", "renew:1"]


class Cost(NamedTuple):
    """The rate of one kind of request, and what each one costs."""

    per_s: float
    cpu_us: float
    agent_cpu_us: float
    leader_cpu_us: float
    wake_ups: float


class Application:
    """The clients of one site, with their token and their data."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._sent = 0
        agent = site.agents[0]
        self._token = new_token(agent, agent.insist("acl/policy", {"Name": "app", "Rules": RULES})["ID"])
        session = {"TTL": "1h", "Checks": [], "NodeChecks": []}  # it outlives the agent's restarts
        self._sessions = [agent.insist("session/create", session)["ID"] for _ in range(SESSIONS)]
        value = base64.b64encode(VALUE).decode()
        site.write({"KV": {"Verb": "set", "Key": f"app/read/{n}/value", "Value": value}} for n in range(KEYS))
        for number in range(SESSIONS * INSTANCES):
            agent.insist("catalog/register", _registration(f"web-{number // INSTANCES}", number))

    def require_history(self) -> None:
        """Wait until the history has a value that the clients have written. Raises TimeoutError."""
        self.measure("flags", 1, WARM_UP_S)
        self._site.leader().insist(
            "history?prefix=key/app/put/&limit=1",
            until=lambda listing: any(entry["Changes"][0]["After"] for entry in listing["Entries"]),
        )

    def measure(self, kind: str, clients: int, seconds: float) -> Cost:
        """Repeat one kind of request. Raises RuntimeError if one fails."""
        pids = self._site.pids
        leader = self._site.leader()
        agent = self._site.agents[0]
        node = leader if kind == "put-at-leader" else agent

        def counters() -> list[float]:
            groups = (pids.values(), [pids[agent]], [pids[leader]])
            return [*(1e6 * cpu_s(group) for group in groups), time_slices(pids.values())]

        before = counters()
        load = run_load([(node.host, node.port)], lambda _: self._next(kind), connections=clients, seconds=seconds)
        result = uvloop.run(load)
        if result.errors:
            raise RuntimeError(f"{kind}: {result.errors[0]}")
        served = len(result.latencies_s)
        return Cost(result.rate, *((end - start) / served for start, end in zip(before, counters(), strict=True)))

    def _next(self, kind: str) -> bytes:
        """Return the next request, with the headers that Consul's Go client sends."""
        self._sent += 1
        method, path, body = REQUESTS[kind](self._sent, self._sessions[self._sent % SESSIONS])
        length = "" if method == "GET" else f"Content-Length: {len(body)}\r\n"
        return (
            f"{method} /v1/{path} HTTP/1.1\r\nHost: 127.0.0.1:8500\r\nUser-Agent: Go-http-client/1.1\r\n{length}"
            f"X-Consul-Token: {self._token}\r\nAccept-Encoding: gzip\r\n\r\n"
        ).encode() + body


def compare(applications: dict[str, Application], row: str, options: argparse.Namespace) -> dict[str, float]:
    """Print and return the figures of each system, with its ratios to the last one."""
    kind, _, own_clients = row.partition(":")
    clients = int(own_clients or options.clients)
    for application in applications.values():
        application.measure(kind, clients, WARM_UP_S)
    rounds = [
        [application.measure(kind, clients, options.seconds) for application in applications.values()]
        for _ in range(options.rounds)
    ]
    figures: dict[str, float] = {}
    for place, name in enumerate(applications):
        cost = Cost(*map(median, zip(*(costs[place] for costs in rounds), strict=True)))
        cpu_ratio = median(costs[place].cpu_us / costs[-1].cpu_us for costs in rounds)
        rate_ratio = median(costs[place].per_s / costs[-1].per_s for costs in rounds)
        ratios = (f"{ratio:.2f}" for ratio in (cpu_ratio, rate_ratio))
        _print_row(row, name, *map(round, cost[:-1]), f"{cost.wake_ups:.1f}", *ratios)
        values = {"per s": cost.per_s, "CPU µs": cost.cpu_us, "CPU ratio": cpu_ratio, "rate ratio": rate_ratio}
        figures |= {f"{name} {unit}": value for unit, value in values.items()}
    return figures


def _print_row(row: str, *cells: object) -> None:
    print(f"{row:16}", *(f"{cell:>10}" for cell in cells), flush=True)


def _rows(text: str) -> list[str]:
    rows = text.split(",")
    for row in rows:
        if not re.fullmatch(f"({'|'.join(REQUESTS)})(:[1-9][0-9]*)?", row):
            raise argparse.ArgumentTypeError(f"{row!r} is not KIND or KIND:CLIENTS; kinds: {', '.join(REQUESTS)}")
    return rows


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=1, help="duration of each round")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--clients", type=int, default=16)
    parser.add_argument("--requests", type=_rows, default=ROWS, help=", ".join(ROWS))
    parser.add_argument("--via", choices=("follower", "leader"), default="follower", help="the agent's server")
    parser.add_argument("--baseline", help="the program of another Lictor release")
    parser.add_argument("--consul", default=results.find_program("consul"), help="empty to omit it")
    results.add_option(parser)
    return parser.parse_args()


def main() -> None:
    options = _options()
    lictor = str(Path(sys.executable).with_name("lictor"))
    programs = {"Lictor": lictor, "baseline": options.baseline, "Consul": options.consul}
    sites = {}
    figures = {}
    with ExitStack() as stack:
        for name in filter(programs.get, programs):
            print(f"starting {name} …", flush=True)
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            sites[name] = stack.enter_context(Site(directory, agents=1))
            sites[name].start(programs[name], programs[name])
        applications = {name: Application(site) for name, site in sites.items()}
        applications["Lictor"].require_history()
        _print_row(
            "request", "system", "per s", "CPU µs", "agent's", "leader's", "wake-ups", "CPU ratio", "rate ratio"
        )
        for row in options.requests:
            for name, site in sites.items():  # agents move every few minutes
                site.attach_agent(programs[name], to_leader=options.via == "leader", calls_leader=name != "Consul")
            figures[row] = compare(applications, row, options)
    results.save(options.result, figures, Consul=options.consul)


if __name__ == "__main__":
    main()
