"""Measure intentions, configuration entries and ACL writes, beside Consul and the previous release.

    python -m benchmarks.control_plane.intentions [--limit 8] [--clients 8] [--requests denial,check]

Each system has three servers and one agent, with ACLs and 100 services. The agent is connected to a follower. The
clients' token has only the permissions that they need. CPU time is that of all four nodes. ``CONSUL_PROGRAM`` names
Consul, unless it is on the PATH.

Each write changes or adds a row. The last row repeats the registrations right after 400 denials.
"""

import argparse
import json
import tempfile
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from benchmarks.control_plane.everyday import Request
from benchmarks.control_plane.overload_site import READ_RULES, Site, new_token
from benchmarks.support import results, three_systems, turns
from benchmarks.support.http_clients import Clients

SERVICES = 100
SOURCES = 5
"""Of each service."""
TURN_REQUESTS = 5
DENIALS = 400
AFTER_DENIALS = "register-after-denials"
RULES = """
acl = "write"
key_prefix "app/" { policy = "write" }
node_prefix "host-" { policy = "write" }
service_prefix "web-" { policy = "write" intentions = "write" }
"""


def _service(number: int) -> str:
    return f"web-{number % SERVICES}"


def _json(method: str, path: str, **body: Any) -> Request:
    return Request(method, path, json.dumps(body).encode())


def _registration(number: int) -> Request:
    instance = {"Service": _service(number), "Port": 1 + number % 60_000}
    return _json("PUT", "catalog/register", Node=f"host-{number % SERVICES}", Address="127.1.0.1", Service=instance)


def _intention(action: str, source: str, destination: str) -> Request:
    return _json(
        "POST",
        "connect/intentions",
        SourceName=source,
        DestinationName=destination,
        SourceType="consul",
        Action=action,
    )


def _new_intention(action: str, number: int) -> Request:
    """Its destination is none of those whose intentions are read."""
    return _intention(action, f"caller-{number}", f"web-other-{number // 2}")


def _defaults(number: int) -> Request:
    protocol = ("http", "http2", "grpc")[number % 3]
    return _json("PUT", "config", Kind="service-defaults", Name=_service(number), Protocol=protocol)


def _resolver(number: int) -> Request:
    return _json("PUT", "config", Kind="service-resolver", Name=_service(number), ConnectTimeout=f"{1 + number % 7}s")


REQUESTS: dict[str, Callable[[int, str], Request]] = {
    "key": lambda n, _: Request("PUT", f"kv/app/{n % SERVICES}", b"%256d" % n),
    "register": lambda n, _: _registration(n),
    "check": lambda n, _: Request(
        "GET", f"connect/intentions/check?source={_service(n + 1)}&destination={_service(n)}"
    ),
    "match": lambda n, _: Request("GET", f"connect/intentions/match?by=destination&name={_service(n)}"),
    "allow": lambda n, _: _new_intention("allow", n),
    "defaults": lambda n, _: _defaults(n),
    "resolver": lambda n, _: _resolver(n),
    "token": lambda _, policy: _json("PUT", "acl/token", Policies=[{"ID": policy}]),
    "policy": lambda n, _: _json("PUT", "acl/policy", Name=f"policy-{n}", Rules=READ_RULES),
    "denial": lambda n, _: _new_intention("deny", n),
    AFTER_DENIALS: lambda n, _: _registration(n),
}
"""Each returns the n-th request, given a policy."""


class Operator:
    """The clients of one site, with their token and their data."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._numbers = count()
        agent = site.agents[0]
        self._policy = agent.insist("acl/policy", {"Name": "operator", "Rules": RULES})["ID"]
        self._token = new_token(agent, self._policy)
        self._send(list(map(_registration, range(SERVICES))))
        pairs = ((number + distance, number) for number in range(SERVICES) for distance in range(1, SOURCES + 1))
        self._send([_intention("allow", _service(source), _service(destination)) for source, destination in pairs])

    def write_denials(self) -> None:
        """Write `DENIALS` denials."""
        self._send([_new_intention("deny", next(self._numbers)) for _ in range(DENIALS)])

    def side(self, stack: ExitStack, kind: str, clients: int) -> turns.Side:
        """Return so many clients that repeat one kind of request. The stack closes their connections."""
        requests = (self._encode(REQUESTS[kind](number, self._policy)) for number in self._numbers)
        senders = stack.enter_context(closing(Clients(self._site.agents[0][:2], requests, clients)))
        return turns.Meter(self._site.pids.values(), partial(senders.send, TURN_REQUESTS))

    def _send(self, requests: list[Request], clients: int = 10) -> None:
        with closing(Clients(self._site.agents[0][:2], map(self._encode, requests), clients)) as senders:
            senders.send(len(requests) // clients)

    def _encode(self, request: Request) -> bytes:
        return request.encode(self._token)


def _start(stack: ExitStack, name: str, program: str) -> Operator:
    print(f"starting {name} …", flush=True)
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    site = stack.enter_context(Site(directory, agents=1))
    site.start(program, program)
    site.attach_agent(program, to_leader=False, calls_leader=name != "Consul")
    return Operator(site)


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    turns.add_option(parser)
    parser.add_argument("--clients", type=int, default=8)
    parser.add_argument(
        "--requests", type=three_systems.some_of(REQUESTS), default=list(REQUESTS), help=", ".join(REQUESTS)
    )
    three_systems.add_options(parser)
    results.add_option(parser)
    return parser.parse_args()


def main() -> None:
    options = _options()
    figures = {}
    with ExitStack() as stack:
        programs = three_systems.programs(stack, options)
        operators = {name: _start(stack, name, program) for name, program in programs.items() if program}
        pairs = [("Lictor", "Consul"), ("Lictor", "baseline"), ("baseline", "Consul")]
        for row in options.requests:
            if row == AFTER_DENIALS:
                for operator in operators.values():
                    operator.write_denials()
            with ExitStack() as clients:
                sides = {name: operator.side(clients, row, options.clients) for name, operator in operators.items()}
                figures[row] = turns.compare(row, sides, pairs, options.limit)
        results.save(options.result, figures, Consul=options.consul, Lictor=programs["baseline"])


if __name__ == "__main__":
    main()
