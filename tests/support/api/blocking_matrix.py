"""Runs a series of writes against an agent, and records what each does to every blocking endpoint."""

from collections.abc import Iterator
from typing import Any, NamedTuple

from node.api.client.client import ApiClient
from tests.support.promises import PATIENCE_S

ENDPOINTS = (
    "catalog/services",
    "catalog/services?node-meta=rack:b",
    "catalog/nodes",
    "catalog/nodes?node-meta=rack:b",
    "catalog/service/cart",
    "catalog/service/cart?tag=new",
    "catalog/connect/cart",
    "catalog/node/rack-1",
    "catalog/node-services/rack-1",
    "health/service/cart",
    "health/service/cart?passing",
    "health/connect/cart",
    "health/checks/cart",
    "health/checks/cart?node-meta=rack:b",
    "health/node/rack-1",
    "health/state/any",
    "health/state/any?node-meta=rack:b",
    "health/state/critical",
    "kv/cart/a",
    "kv/cart/?recurse",
    "kv/cart/?keys",
    "session/list",
    "session/node/rack-1",
    "config/service-defaults",
    "discovery-chain/cart",
    "connect/intentions",
    "connect/intentions/match?by=destination&name=cart",
    "query",
)
Cell = tuple[str, str]
"""A write and an endpoint."""


class Matrix(NamedTuple):
    advanced: set[Cell]
    """The index has advanced."""
    changed: set[Cell]
    """The response has changed."""


def _writes(api: ApiClient) -> Iterator[str]:
    """Yield the name of each write after making it."""
    node = {"Node": "rack-1", "Address": "127.0.0.2", "NodeMeta": {"rack": "a"}}
    second = {"Service": "cart", "ID": "cart-2", "Port": 81}
    check = {"Name": "ready", "ServiceID": "cart-1", "Status": "passing"}
    sidecar = {
        "Service": "cart-proxy",
        "Kind": "connect-proxy",
        "Port": 1,
        "Proxy": {"DestinationServiceName": "cart"},
    }
    registrations: dict[str, dict[str, Any]] = {
        "add node": {},
        "add service": {"Service": {"Service": "cart", "ID": "cart-1", "Port": 80}},
        "add instance": {"Service": second},
        "repeat instance": {"Service": second},
        "change port": {"Service": second | {"Port": 82}},
        "change address": {"Service": second | {"Address": "127.0.0.3"}},
        "change metadata": {"Service": second | {"Meta": {"a": "b"}}},
        "change weight": {"Service": second | {"Weights": {"Passing": 5, "Warning": 1}}},
        "change tags": {"Service": second | {"Tags": ["new"]}},
        "add sidecar": {"Service": sidecar},
        "add check": {"Check": check},
        "change output": {"Check": check | {"Output": "slow"}},
        "fail check": {"Check": check | {"Status": "critical"}},
        "add node check": {"Check": {"Name": "disk", "Status": "passing"}},
        "change node metadata": {"NodeMeta": {"rack": "b"}},
        "move node": {"NodeMeta": {"rack": "b"}, "Address": "127.0.0.4"},
    }
    for name, fields in registrations.items():
        api.put("/v1/catalog/register", node | fields)
        yield name
    session = api.put("/v1/session/create", {"Node": "rack-1", "Checks": ["disk"], "NodeChecks": []}).json()["ID"]
    yield "add session"
    pair = {"SourceName": "till", "DestinationName": "cart", "Action": "allow"}
    intention = api.write("POST", "/v1/connect/intentions", pair).json()["ID"]
    yield "add intention"
    query = api.write("POST", "/v1/query", {"Name": "cart", "Service": {"Service": "cart"}}).json()["ID"]
    yield "add query"
    for name, method, path, body in (
        ("add key", "PUT", "kv/cart/a", b"1"),
        ("change key", "PUT", "kv/cart/a", b"2"),
        ("add other key", "PUT", "kv/cart/b", b"1"),
        ("lock key", "PUT", f"kv/cart/a?acquire={session}", b"2"),
        ("destroy session", "PUT", f"session/destroy/{session}", None),
        ("delete key", "DELETE", "kv/cart/a", None),
        ("delete tree", "DELETE", "kv/cart/?recurse", None),
        ("add entry", "PUT", "config", {"Kind": "service-defaults", "Name": "cart", "Protocol": "http"}),
        ("delete entry", "DELETE", "config/service-defaults/cart", None),
        ("delete intention", "DELETE", f"connect/intentions/{intention}", None),
        ("delete query", "DELETE", f"query/{query}", None),
        ("remove check", "PUT", "catalog/deregister", {"Node": "rack-1", "CheckID": "ready"}),
        ("remove instance", "PUT", "catalog/deregister", {"Node": "rack-1", "ServiceID": "cart-1"}),
        ("remove node", "PUT", "catalog/deregister", {"Node": "rack-1"}),
    ):
        api.write(method, f"/v1/{path}", body)
        yield name


def _read(api: ApiClient, endpoint: str) -> tuple[int, Any]:
    response = api.get(f"/v1/{endpoint}", allow_404=True)
    return int(response.headers.get("X-Consul-Index", 0)), response.json() if response.status == 200 else None


def record(address: str) -> Matrix:
    """Return the effects of the writes."""
    api = ApiClient(address, PATIENCE_S)
    matrix = Matrix(set(), set())
    last = {endpoint: _read(api, endpoint) for endpoint in ENDPOINTS}
    for write in _writes(api):
        for endpoint, (old_index, old_value) in last.items():
            index, value = last[endpoint] = _read(api, endpoint)
            if index > old_index:
                matrix.advanced.add((write, endpoint))
            if value != old_value:
                matrix.changed.add((write, endpoint))
    return matrix
