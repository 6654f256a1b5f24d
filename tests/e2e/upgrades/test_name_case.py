"""Objects of release 0.9.0 whose names differ only in case survive a rolling upgrade, and its preview names them."""

from __future__ import annotations

import asyncio
import json
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from cli.main import main
from node.errors import NodeError
from raftstate.model.rows.catalog import Node, ServiceInstance
from raftstate.model.rows.new_defaults import NAMES_IGNORE_CASE
from raftstate.state import commands as c
from tests.support.api.acl import ROOT
from tests.support.api.http_api import serving
from tests.support.consul.differential.agents import product
from tests.support.nodes.cluster import Cluster, make_config
from tests.support.nodes.released import V0_9, Agent, agents, command, released
from tests.support.nodes.rolling_upgrade import NAMES, finalize
from tests.support.promises import PATIENCE_S, eventually

pytestmark = pytest.mark.slow

TWINS = (("n2", "db", "http"), ("N2", "DB", "grpc"))
NEWER_QUERIES = ("health/ingress/shop", "catalog/gateway-services/db", "health/service/db?merge-central-config")
"""A new agent serves these although its servers lack their queries."""
GATEWAY = {"Listeners": [{"Port": 80, "Services": [{"Name": "shop"}]}]}


async def test_twins_stay_whole_in_a_mixed_cluster_and_afterwards(tmp_path: Path) -> None:
    running = Cluster(make_config(tmp_path, 3, 1))

    async def write(*commands: c.Command) -> None:
        for item in commands:
            (await client.apply(item, timeout_s=PATIENCE_S)).unwrap()

    async def write_twins(port: int) -> None:
        for node, name, protocol in TWINS:
            await write(
                c.CatalogRegister(
                    Node(node, "127.0.0.9"), ServiceInstance(node, name, name, port=port), external=True
                ),
                c.SetConfigEntry("service-defaults", name, {"Protocol": protocol}),
            )

    async def require_twins(port: int) -> None:
        async def stored(backend: Any, node: str, name: str) -> Any:
            entry = await backend.query("config.get", {"kind": "service-defaults", "name": name}, mode="stale")
            found = await backend.query("catalog.node", {"node": node}, mode="stale")
            return entry.value["Protocol"], {id: row["Port"] for id, row in found.value["Services"].items()}

        for backend in (client, *(server.backend for server in running.servers.values())):
            for node, name, protocol in TWINS:
                read = partial(stored, backend, node, name)
                await eventually(read, equals=(protocol, {name: port}), ignoring=(NodeError, TypeError))

    with agents() as old:
        try:
            old |= {name: Agent(released(V0_9), running.config.path, name) for name in NAMES}
            await eventually(lambda: all('msg="ready:' in agent.log.read_text() for agent in old.values()))
            client: Any = (await running.start_client("client-1")).backend
            await write_twins(1)
            await write(c.SetConfigEntry("ingress-gateway", "db", GATEWAY))
            async with serving(tmp_path / "api", backend=client, node="client-1") as api:
                for path in NEWER_QUERIES:
                    assert await api.get("/v1/" + path)
            for port, name in enumerate(NAMES, 1):
                await asyncio.to_thread(old.pop(name).end)
                await running.start_server(name)
                await require_twins(port)
                await write_twins(port + 1)
            await finalize(client)
            assert NAMES_IGNORE_CASE.name not in (await client.query("config.new_defaults")).value
            await write(c.SetConfigEntry("mesh", "mesh", {"NewDefaults": {NAMES_IGNORE_CASE.name: True}}))
            await write_twins(9)
            await require_twins(9)
        finally:
            await asyncio.gather(*(node.stop() for node in (*running.clients.values(), *running.servers.values())))


def test_the_preview_names_them(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with product(tmp_path / "old", command(released(V0_9), "-m", "cli")) as old:
        for node, name, protocol in TWINS:
            old.call("PUT", "catalog/register", {"Node": node, "Address": "127.0.0.9", "Service": {"Service": name}})
            old.call("PUT", "config", {"Kind": "service-defaults", "Name": name, "Protocol": protocol})
        old.call("PUT", "config", {"Kind": "service-resolver", "Name": "Db"})
        filters = {"changed": 'Checks.Status != "critical"', "same": 'not Checks.Status == "a" and Service.Port != 1'}
        for name, text in filters.items():
            old.call("PUT", "config", {"Kind": "service-resolver", "Name": name, "Subsets": {"up": {"Filter": text}}})
        for source, action in (("web", "deny"), ("api", "allow")):
            old.call("PUT", f"connect/intentions/exact?source={source}&destination=db", {"Action": action})
        token = old.call("PUT", "acl/token", {"NodeIdentities": [{"NodeName": "n2", "Datacenter": "dc1"}]})
        assert main(["upgrade", "-dry-run", "-json", "-http-addr", old.address, "-token", ROOT]) == 0
    assert {f"{row['Kind']} {row['Name']}" for row in json.loads(capsys.readouterr().out)["Changes"]} == {
        "node n2", "node N2", "service db", "service DB", "service-defaults db", "service-defaults DB",
        "service-resolver Db", "service-resolver changed", "intention web => db", f"token {token['AccessorID']}",
    }  # fmt: skip
