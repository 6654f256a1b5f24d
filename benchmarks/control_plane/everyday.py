"""Measure the small requests that applications send to their agent, beside Consul.

    python -m benchmarks.control_plane.everyday [--limit 40] [--clients 16] [--requests read,read:1]

Each system has three servers and one agent, with ACLs. The clients' token covers only their keys, their service and
their node's sessions, and no two clients use the same key or session.
CPU time is that of all four nodes. ``CONSUL_PROGRAM`` names Consul, unless it is on the PATH.

A row such as ``read:1`` has its own number of clients. Concurrent requests share batches, which hides what a lone one
costs. In ``read+new``, the clients connect for each request, like curl. In ``read+close``, they also send
``Connection: close``, like urllib.

Each write changes a value, and the run fails unless Lictor's history records these values.

Batches keep reads on one core. Limiting a batch to six requests gave 17% more reads, but cost writes 30% more CPU.
"""

import argparse
import base64
import json
import re
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks.control_plane.overload_site import Site, new_token
from benchmarks.support import results, turns
from benchmarks.support.http_clients import Clients

KEYS = 512
SESSIONS = 64
INSTANCES = 3
TURN_REQUESTS = 10
"""For each client. A lone client sends `LONE_TURN_REQUESTS`."""
LONE_TURN_REQUESTS = 36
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

    def encode(self, token: str, *, closes: bool = False) -> bytes:
        """Return it with the headers that Consul's Go client sends."""
        length = "" if self.method == "GET" else f"Content-Length: {len(self.body)}\r\n"
        close = "Connection: close\r\n" if closes else ""
        return (
            f"{self.method} /v1/{self.path} HTTP/1.1\r\nHost: 127.0.0.1:8500\r\nUser-Agent: Go-http-client/1.1\r\n"
            f"{length}X-Consul-Token: {token}\r\nAccept-Encoding: gzip\r\n{close}\r\n"
        ).encode() + self.body


def _value(number: int) -> bytes:
    return b"%256d" % number


def _transaction(number: int) -> bytes:
    key = f"app/txn/{number % KEYS}"
    write = {"Verb": "set", "Key": key, "Value": base64.b64encode(_value(number)).decode(), "Flags": number}
    return json.dumps([{"KV": {"Verb": "check-not-exists", "Key": "app/none"}}, {"KV": write}]).encode()


def _registration(service: str, number: int) -> dict[str, object]:
    instance = {"Service": service, "Port": 1 + number % 60_000}
    return {"Node": f"host-{number % SESSIONS}", "Address": "127.1.0.1", "Service": instance}


def _local_service(number: int) -> bytes:
    return json.dumps(
        {"ID": f"web-local-{number % SESSIONS}", "Name": "web-local", "Port": 1 + number % 60_000}
    ).encode()


def _mixed(number: int, session: str) -> Request:
    kinds = ("read", "flags", "read", "health", "consistent", "renew", "read", "txn", "list")
    return REQUESTS[kinds[number % len(kinds)]](number, session)


REQUESTS: dict[str, Callable[[int, str], Request]] = {
    "flags": lambda n, _: Request("PUT", f"kv/app/put/{n % KEYS}?flags={n}", _value(n)),
    "lock": lambda n, session: Request("PUT", f"kv/app/lock/{session}?acquire={session}", _value(n)),
    "txn": lambda n, _: Request("PUT", "txn", _transaction(n)),
    "read": lambda n, _: Request("GET", f"kv/app/read/{n % KEYS}/value"),
    "consistent": lambda n, _: Request("GET", f"kv/app/read/{n % KEYS}/value?consistent"),
    "renew": lambda _, session: Request("PUT", f"session/renew/{session}"),
    "stale": lambda n, _: Request("GET", f"kv/app/read/{n % SESSIONS}/value?stale"),
    "list": lambda n, _: Request("GET", f"kv/app/read/{n % KEYS}/?recurse"),
    "health": lambda n, _: Request("GET", f"health/service/web-{n % SESSIONS}?passing"),
    "register": lambda n, _: Request("PUT", "catalog/register", json.dumps(_registration("web", n)).encode()),
    "service": lambda n, _: Request("PUT", "agent/service/register", _local_service(n)),
    "mixed": _mixed,
}
"""Each returns the n-th request, given a session."""
ROWS = [*REQUESTS, "read:1", "flags:1"]


class Application:
    """The clients of one site, with their token and their data."""

    def __init__(self, site: Site) -> None:
        self.site = site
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
        with ExitStack() as stack:
            self.side(stack, "flags", 1)()
        self.site.leader().insist(
            "history?prefix=key/app/put/&limit=1",
            until=lambda listing: any(entry["Changes"][0]["After"] for entry in listing["Entries"]),
        )

    def side(self, stack: ExitStack, kind: str, count: int) -> turns.Side:
        """Return so many clients that repeat one kind of request. The stack closes their connections."""
        node = self.site.agents[0]
        kind, _, connecting = kind.partition("+")
        requests = iter(partial(self._next, kind, closes=connecting == "close"), None)
        clients = Clients((node.host, node.port), requests, count, reconnects=bool(connecting))
        stack.enter_context(closing(clients))
        each = LONE_TURN_REQUESTS if count == 1 else TURN_REQUESTS
        return turns.Meter(self.site.pids.values(), partial(clients.send, each))

    def _next(self, kind: str, *, closes: bool) -> bytes:
        self._sent += 1
        return REQUESTS[kind](self._sent, self._sessions[self._sent % SESSIONS]).encode(self._token, closes=closes)


def start(stack: ExitStack, name: str, program: str) -> Application:
    """Start a site, which the stack stops."""
    print(f"starting {name} …", flush=True)
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    site = stack.enter_context(Site(directory, agents=1))
    site.start(program, program)
    return Application(site)


def compare(applications: dict[str, Application], row: str, options: argparse.Namespace) -> dict[str, float]:
    """Print and return the figures of each system, and Lictor's ratios to the others."""
    kind, _, own_clients = row.partition(":")
    clients = int(own_clients or options.clients)
    with ExitStack() as stack:
        sides = {name: application.side(stack, kind, clients) for name, application in applications.items()}
        pairs = [("Lictor", "baseline"), ("Lictor", "Consul")]
        return turns.compare(row, sides, pairs, options.limit, also=[turns.RATE])


def _rows(text: str) -> list[str]:
    rows = text.split(",")
    for row in rows:
        if not re.fullmatch(f"({'|'.join(REQUESTS)})([+]new|[+]close)?(:[1-9][0-9]*)?", row):
            raise argparse.ArgumentTypeError(f"{row!r} is no row (see --help); kinds: {', '.join(REQUESTS)}")
    return rows


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    turns.add_option(parser)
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
    figures = {}
    with ExitStack() as stack:
        applications = {name: start(stack, name, program) for name, program in programs.items() if program}
        applications["Lictor"].require_history()
        to_leader = options.via == "leader"
        for row in options.requests:
            for name, application in applications.items():  # agents move every few minutes
                application.site.attach_agent(programs[name], to_leader=to_leader, calls_leader=name != "Consul")
            figures[row] = compare(applications, row, options)
    results.save(options.result, figures, Consul=options.consul)


if __name__ == "__main__":
    main()
