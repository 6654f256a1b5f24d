"""Endpoints that describe a small part of a site do not read all of it."""

from pathlib import Path
from typing import Any

import pytest

from tests.support.api.http_api import Node, serving


async def _register(node: Node, id: str, service: str, **fields: Any) -> None:
    row = {"ID": id, "Service": service, "Port": 80, **fields}
    await node.put("/v1/catalog/register", {"Node": "far", "Address": "127.1.0.1", "Service": row})


async def _intention(node: Node, source: str, destination: str, action: str = "allow") -> None:
    await node.put(f"/v1/connect/intentions/exact?source={source}&destination={destination}", {"Action": action})


def _record_queries(node: Node, monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, Any]]:
    queries = []
    query = node.backend.query

    async def record(name: str, params: Any = None, **options: Any) -> Any:
        queries.append((name, params))
        return await query(name, params, **options)

    monkeypatch.setattr(node.backend, "query", record)
    return queries


async def test_the_servers_count_the_usage_as_an_agent_would(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving(tmp_path) as node:
        await _register(node, "web-1", "web")
        await _register(node, "web-2", "web", Connect={"Native": True})
        await _register(node, "web-3", "web", Connect={"Native": True})
        await _register(node, "web-3", "web")
        await _register(node, "proxy", "web-proxy", Kind="connect-proxy", Proxy={"DestinationServiceName": "web"})
        await _register(node, "gone", "edge", Kind="mesh-gateway")
        await node.put("/v1/catalog/deregister", {"Node": "far", "ServiceID": "gone"})
        queries = _record_queries(node, monkeypatch)
        (counted,) = (await node.get("/v1/operator/usage"))["Usage"].values()
        assert not {"catalog.nodes", "catalog.services"} & {name for name, _ in queries}
        kinds = {kind: count for kind, count in counted["ConnectServiceInstances"].items() if count}
        assert kinds == {"connect-native": 1, "connect-proxy": 1}
        assert (counted["Services"], counted["ServiceInstances"], counted["BillableServiceInstances"]) == (2, 4, 3)

        monkeypatch.setattr("node.api.http.requests.context.Context.sees_whole_catalog", False)
        assert list((await node.get("/v1/operator/usage"))["Usage"].values()) == [counted]


async def test_a_topology_reads_only_possible_neighbors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def neighbors() -> list[list[str]]:
        topology = await node.get("/v1/internal/ui/service-topology/api")
        return [[item["Name"] for item in topology[side]] for side in ("Downstreams", "Upstreams")]

    async with serving(tmp_path) as node:
        for name in ("web", "api", "db", "denied", "unrelated"):
            await _register(node, f"{name}-1", name)
        for pair in (("web", "api"), ("api", "db"), ("unregistered", "api"), ("unrelated", "db")):
            await _intention(node, *pair)
        await _intention(node, "denied", "api", "deny")
        queries = _record_queries(node, monkeypatch)
        assert await neighbors() == [["web"], ["db"]]
        assert [params["services"] for name, params in queries if name == "health.services"] == [["api", "db", "web"]]
        assert "intentions.list" not in {name for name, _ in queries}

        await _intention(node, "*", "api")
        assert await neighbors() == [["db", "unrelated", "web"], ["db"]]
        await _intention(node, "api", "*")
        assert (await neighbors())[1] == ["db", "denied", "unrelated", "web"]
