"""Random intentions and calls for a small site, and the comparison of a prediction with what the calls then do."""

import re
from collections.abc import Iterable, Mapping, Sequence, Set
from random import Random
from typing import Any, NamedTuple

CALLERS = {"web-1": "web", "web-2": "web", "cart-1": "cart"}
REQUESTS = [
    ("GET", "/orders"),
    ("POST", "/orders"),
    ("GET", "/orders/#"),
    ("DELETE", "/orders/#"),
    ("GET", "/admin/users"),
    ("GET", "/admin;v=1/users"),
]
"""``#`` stands for an ID."""
AMBIGUOUS = ("GET", "/files/a%2Fb")
MATCHES: list[dict[str, Any]] = [
    *[{"PathPrefix": "/"}] * 4,
    {"PathPrefix": "/orders"},
    {"PathPrefix": "/orders/"},
    {"PathPrefix": "/orders/7"},
    {"PathPrefix": "/admin"},
    {"PathExact": "/orders"},
    {"PathExact": "/orders/1000"},
    {"PathRegex": "/orders/[0-9]+"},
    {"PathRegex": "/orders/[0-9]{1,4}"},
    {"PathRegex": "/orders/[5-9].*"},
    {"PathRegex": "/orders(/[0-46-9]+)?"},
    {"PathRegex": "/admin/.*|/orders.*"},
    {"Methods": ["GET"]},
    {"PathPrefix": "/", "Header": [{"Name": "x-team", "Exact": "a"}]},
    {"PathPrefix": "/", "Header": [{"Name": "x-team", "Exact": "b"}]},
]
HEADERS = {"x-team": "a"}
"""Every request has these, and no JWT."""
JWT = {"Providers": [{"Name": "login"}]}

Row = dict[str, Any]
"""An intention, as in the API."""
Rows = dict[tuple[str, str], Row]


class Call(NamedTuple):
    """A request, or without a method a TCP connection."""

    caller: str
    service: str
    instance: str
    port: str
    method: str = ""
    path: str = ""

    @property
    def pair(self) -> tuple[str, str]:
        return CALLERS[self.caller], self.service


def with_id(rng: Random, call: Call) -> Call:
    """Fill in a call's ID."""
    return call._replace(path=call.path.replace("#", str(rng.randrange(10 ** rng.randint(3, 6)))))


def random_calls(rng: Random, endpoints: Iterable[tuple[str, str, str]], tcp: Set[tuple[str, str]]) -> list[Call]:
    """Return calls to some of the services, instances and ports. ``tcp``: the services and ports without HTTP."""
    calls = []
    for caller in CALLERS:
        requests = [*REQUESTS, AMBIGUOUS] if caller == "cart-1" and rng.random() < 0.3 else REQUESTS
        for service, instance, port in (item for item in endpoints if rng.random() < 0.8):
            chosen = [("", "")] if (service, port) in tcp else rng.sample(requests, 2)
            calls += (Call(caller, service, instance, port, *request) for request in chosen)
    return calls


def random_intention(rng: Random, destinations: Sequence[str], pair: tuple[str, str] | None = None) -> Row:
    """Return an intention. Only ``api`` has named ports, and ``db`` takes no HTTP."""
    sources = ["web", "web", "cart", "*", "web:web-1", "cart:cart-1", "web-1", "cart-1"]
    source, destination = pair or (rng.choice(sources), rng.choice(destinations))
    row: Row = {"SourceName": source, "DestinationName": destination}
    kind = rng.random()
    if kind < 0.45 and destination != "db":
        row["Permissions"] = [_permission(rng) for _ in range(rng.randint(1, 3))]
    else:
        row["Action"] = "deny" if kind > 0.8 else "allow"
    if destination.startswith("api") and rng.random() < 0.3:
        row["Ports"] = rng.choice([["http"], ["admin"], ["htpp"], ["http", "admin"]])
    if row.get("Action") == "allow" and destination in ("api", "shop") and rng.random() < 0.15:
        row["JWT"] = JWT
    return row


def _permission(rng: Random) -> Row:
    methods = {"Methods": ["GET", "POST"]} if rng.random() < 0.2 else {}
    return {"Action": rng.choice(["allow", "allow", "deny"]), "HTTP": rng.choice(MATCHES) | methods}


def keyed(rows: Iterable[Row]) -> Rows:
    """Return intentions by source and destination."""
    return {(row["SourceName"], row["DestinationName"]): row for row in rows}


def random_rules(rng: Random, destinations: Sequence[str]) -> Rows:
    """Return intentions that allow most calls."""
    everything = {"SourceName": "*", "DestinationName": "*", "Action": "allow"}
    return keyed([*(random_intention(rng, destinations) for _ in range(rng.randint(0, 3))), everything])


def random_change(rng: Random, rules: Rows, destinations: Sequence[str]) -> Rows:
    """Return the intentions with one of them deleted, replaced or added."""
    key = rng.choice(list(rules))
    kind = rng.random()
    if kind < 0.15:
        return {other: row for other, row in rules.items() if other != key}
    return rules | keyed([random_intention(rng, destinations, key if kind < 0.3 else None)])


def mistake(effects: Sequence[Mapping[str, Any]], cut: Iterable[Call], cut_if_enforced: Iterable[Call]) -> str:
    """Return how a prediction is wrong about the calls that passed before a change and fail after it, if it is."""
    for call in cut:
        if not any(row["Effect"] != "allowed" and _includes(row, call) for row in effects):
            return f"false all-clear for {call}"
    failing = list(cut_if_enforced)
    for row in effects:
        if row["Effect"] == "cut" and not any(_includes(row, call) for call in failing):
            return f"false cut: {row}"
    return ""


def _includes(row: Mapping[str, Any], call: Call) -> bool:
    if (row["Source"], row["Destination"]) not in (call.pair, ("*", call.service)):
        return False
    recorded = re.sub("/[0-9]+$", "/{n}", call.path).replace("a%2Fb", "{ambiguous}")
    return (row["Method"], row["Path"]) in (("", ""), (call.method, recorded))
