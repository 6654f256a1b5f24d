"""Entries and observed calls for the tests of ``/v1/mesh/simulate``."""

import asyncio
from typing import Any

from raftstate.model.proxy.traffic import CallerCounts, ObservedRequest, SidecarTraffic
from tests.support.api.http_api import Node
from tests.support.promises import PATIENCE_S

Entry = dict[str, Any]
KEYS = {"Remote": {"URI": "https://login.example/keys"}}
PROVIDER = {"Kind": "jwt-provider", "Name": "login", "JSONWebKeySet": KEYS, "Audiences": ["a"]}


def defaults(name: str, protocol: str, **fields: Any) -> Entry:
    return {"Kind": "service-defaults", "Name": name, "Protocol": protocol, **fields}


def router(prefix: str, name: str = "api", **destination: Any) -> Entry:
    route = {"Match": {"HTTP": {"PathPrefix": prefix}}, "Destination": destination}
    return {"Kind": "service-router", "Name": name, "Routes": [route]}


def resolver(**fields: Any) -> Entry:
    return {"Kind": "service-resolver", "Name": "api", **fields}


def splitter(other: str) -> Entry:
    return {"Kind": "service-splitter", "Name": "api", "Splits": [{"Weight": 90}, {"Weight": 10, "Service": other}]}


def normalization(**fields: Any) -> Entry:
    return {"Kind": "mesh", "Name": "mesh", "HTTP": {"Incoming": {"RequestNormalization": fields}}}


def intentions(name: str, **source: Any) -> Entry:
    return {"Kind": "service-intentions", "Name": name, "Sources": [{"Name": "web", **source}]}


def prefixes(*paths: str, **fields: Any) -> list[Entry]:
    return [{"Action": "allow", "HTTP": {"PathPrefix": path}, **fields} for path in paths]


def rule(prefix: str, service: str, **filters: Any) -> Entry:
    matches = [{"Path": {"Match": "prefix", "Value": prefix}}]
    return {"Matches": matches, "Services": [{"Name": service}], "Filters": filters}


def route(*rules: Entry, name: str = "site", **fields: Any) -> Entry:
    return {"Kind": "http-route", "Name": name, "Parents": [{"Name": "web"}], "Rules": rules, **fields}


def listeners(*hostnames: str) -> Entry:
    items = [{"Name": f"l{n}", "Port": 80, "Protocol": "http", "Hostname": name} for n, name in enumerate(hostnames)]
    return {"Kind": "api-gateway", "Name": "web", "Listeners": items}


def ingress(service: str, protocol: str = "http", **fields: Any) -> Entry:
    listener = {"Port": 8080, "Protocol": protocol, "Services": [{"Name": service, **fields}]}
    return {"Kind": "ingress-gateway", "Name": "web", "Listeners": [listener]}


def links(*names: str) -> Entry:
    return {"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": name} for name in names]}


def destination(*addresses: str) -> Entry:
    return defaults("cache", "tcp", Destination={"Addresses": addresses, "Port": 6379})


STORED = [
    *(defaults(name, "http") for name in ("api", "open", "closed", "shop", "account")),
    defaults("etcd", "grpc"),
    PROVIDER,
    router("/old/", "shop", PrefixRewrite="/new/"),
    intentions("api", Permissions=prefixes("/orders/", "/v3/")),
    intentions("shop", Permissions=prefixes("/new/")),
    intentions("account", Permissions=prefixes("/", JWT={"Providers": [{"Name": "login"}]})),
    intentions("open", Action="allow"),
    intentions("etcd", Action="allow"),
    intentions("cache", Action="allow"),
    intentions("closed", Action="deny"),
]
CALLS = {"api": "/orders/7", "shop": "/new/cart", "account": "/me", "etcd": "", "cache": ""}


async def register(node: Node, service: str, version: str = "1") -> None:
    """Register a healthy sidecar on the node under whose name the backend takes the agent's reports."""
    proxy = {"DestinationServiceName": service, "DestinationServiceID": f"{service}-{version}"}
    sidecar = {"Kind": "connect-proxy", "Service": f"{service}-proxy", "ID": f"{service}-proxy-{version}", "Port": 1}
    sidecar |= {"Proxy": proxy, "Meta": {"version": version}}
    await node.put("/v1/catalog/register", {"Node": "local", "Address": "127.0.0.2", "Service": sidecar})


async def effects_of(node: Node, *entries: Entry, **body: Any) -> list[Entry]:
    """Return the rows that fail a gate."""
    async with node.http.put(f"{node.url}/v1/mesh/simulate", json={"ConfigEntries": entries, **body}) as answer:
        assert answer.status == 200, await answer.text()
        return [row for row in await answer.json() if row["Effect"] != "allowed"]


async def prepare(node: Node, *more: Entry) -> None:
    await register(node, "open")
    await register(node, "closed")
    for entry in (*STORED, *more):
        await node.put("/v1/config", entry)
    for service, path in CALLS.items():
        requests = (ObservedRequest("GET", path, 2e9),) if path else ()
        counts = CallerCounts("web", "http" if path else "tcp", calls=1, last_call=2e9, requests=requests)
        node.agent.streams.traffic.ledger.record(f"{service}-1", service, SidecarTraffic(1.0, (counts,)), 0.0)
    async with asyncio.timeout(PATIENCE_S):
        index, pairs = "0", []
        while len(pairs) < len(CALLS):
            async with node.http.get(f"{node.url}/v1/mesh/traffic?index={index}&wait=1s") as answer:
                index, pairs = answer.headers["X-Consul-Index"], (await answer.json())["Pairs"]
