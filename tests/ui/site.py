"""The web UI on a real node API and state machine, with canned data for what a running cluster would report."""

import os
import shutil
import time
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from msgspec import to_builtins
from playwright.async_api import Browser, async_playwright

from node.backend.interface import Contact
from node.backend.protocol.call_rpcs import CallEvidence, RememberedPair
from node.backend.protocol.reports import RouteTraffic
from node.errors import NoLeader
from tests.support.api.http_api import Node, SigningBackend, TestCa, serving
from tests.ui import meshes

INDEX = 48210
PASSING = "GET /healthz: 200 OK in 3 ms"
QUEUE = "20000 entries wait, of 25000 that have room"
_WITHOUT_GPU = ["--disable-gpu", "--disable-software-rasterizer"]
"""Chromium would otherwise emulate a GPU on the CPU."""


class SiteBackend(SigningBackend):
    """Answers for the traffic and the servers with the values given here."""

    def __init__(self) -> None:
        super().__init__(TestCa())
        self.traffic = meshes.traffic([])
        self.routes: dict[str, list[RouteTraffic]] = {}
        self.health = servers("server-2")
        self.lost = ""
        """Which servers are down, if there is no leader."""

    async def query(self, name: str, params: Mapping[str, Any] | None = None, **how: Any) -> Any:
        if self.lost and how.get("mode") != "stale":
            raise NoLeader(f"No cluster leader: {self.lost}", lost_quorum=True)
        return await super().query(name, params, **how)

    def contact(self) -> Contact:
        return Contact(not self.lost, 0)

    async def operator(self, rpc_name: str, params: Mapping[str, Any] | None = None) -> Any:
        if rpc_name == "mesh.traffic":
            return self.traffic
        if rpc_name == "mesh.routes":
            return to_builtins(self.routes)
        if rpc_name == "mesh.history":
            return to_builtins(meshes.history(self._call_rate((params or {})["service"])))
        if rpc_name == "history.list":
            return {"keeps_values": True, "version": 1}
        if rpc_name == "mesh.evidence":
            pairs = [self._remembered(pair) for pair in self.traffic["Pairs"]]
            return to_builtins(CallEvidence(pairs, [], {}, {}))
        if rpc_name == "autopilot.health":
            return self.health
        return await super().operator(rpc_name, params)

    @staticmethod
    def _remembered(pair: Mapping[str, Any]) -> RememberedPair:
        now = time.time()
        names = pair["Source"], pair["Destination"], pair["Protocol"]
        return RememberedPair(*names, pair["Calls"], now * bool(pair["Calls"]), now * bool(pair["Refusals"]))

    def _call_rate(self, service: str) -> float:
        calls = [pair["CallsPerSecond"] for pair in self.traffic["Pairs"] if pair["Destination"] == service]
        return float(sum(calls) + sum(row.calls_per_s for row in self.routes.get(service, ())))


def servers(leader: str, ill: str = "") -> dict[str, Any]:
    """Return the health of three servers, as their leader reports it."""
    rows = []
    for n in (1, 2, 3):
        name = f"server-{n}"
        lag = 0 if name == leader else 31000 if name == ill else n - 1
        rows.append(
            {
                "ID": name, "Name": name, "Address": f"10.0.0.{n}:8300", "Version": "0.1.0", "Leader": name == leader,
                "SerfStatus": "failed" if name == ill else "alive", "Healthy": name != ill, "Voter": True,
                "LastContact": "0s" if name == leader else "42s" if name == ill else "21ms",
                "LastTerm": 4, "LastIndex": INDEX - lag, "StableSince": "2026-11-02T08:14:00Z",
            }
        )  # fmt: skip
    return {"Healthy": not ill, "FailureTolerance": 0 if ill else 1, "Servers": rows}


def check(name: str, output: str = PASSING, status: str = "passing", service: str = "") -> dict[str, Any]:
    """Return a health check as it is registered."""
    return {"CheckID": f"{service}:{name}", "Name": name, "Status": status, "Output": output, "ServiceID": service}


def instance(service: str, node: int, number: int = 1, **more: Any) -> dict[str, Any]:
    """Return the registration of an instance on ``client-<node>``; its check passes unless ``Checks`` are given."""
    name = f"{service}-{number}"
    checks = more.pop("Checks", None) or [check("HTTP on /healthz", service=name)]
    row = {"ID": name, "Service": service, "Port": 8000 + 10 * node + number, **more}
    return {"Node": f"client-{node}", "Address": f"10.0.1.{node}", "Service": row, "Checks": checks}


async def register(node: Node, rows: Iterable[dict[str, Any]]) -> None:
    """Register rows in the catalog."""
    for row in rows:
        await node.put("/v1/catalog/register", row)


async def open_shop(node: Node) -> None:
    """Fill a site with a shop: a dozen services on four hosts, intentions, routes, and their traffic."""
    traffic = meshes.shop()
    names = {row["Service"] for row in traffic["Sidecars"]}
    await register(node, [{"Node": f"server-{n}", "Address": f"10.0.0.{n}"} for n in (2, 3)])
    single = sorted(names - {"catalog", "search"})
    await register(node, [instance(name, 1 + n % 4) for n, name in enumerate(single)])
    await register(node, catalog())
    search = [check("HTTP on /healthz", service="search-1"), check("Queue", QUEUE, "warning", "search-1")]
    await register(node, [instance("search", 2, Tags=["solr"], Checks=search)])
    for pair in traffic["Pairs"]:
        if not pair["RefusedBy"]["Text"]:
            names_of = {"SourceName": pair["Source"], "DestinationName": pair["Destination"]}
            async with node.http.post(
                f"{node.url}/v1/connect/intentions", json=names_of | {"Action": "allow"}
            ) as made:
                assert made.status == 200, await made.text()
    for entry in ROUTES:
        await node.put("/v1/config", entry)
    sidecars = [row for row in traffic["Sidecars"] if row["Service"] != "catalog"]
    for number, client in ((1, 1), (2, 3), (3, 4)):
        sidecars.append(meshes.sidecar("catalog", f"client-{client}") | {"Instance": f"catalog-{number}"})
    backend_of(node).traffic = traffic | {"Sidecars": sidecars}


def backend_of(node: Node) -> SiteBackend:
    """Return the backend of a site."""
    assert isinstance(node.backend, SiteBackend)
    return node.backend


def catalog() -> list[dict[str, Any]]:
    """Return three instances of the service ``catalog``, of which one fails."""
    failing = [
        check("HTTP on /healthz", "GET /healthz: connection refused", "critical", "catalog-3"),
        check("Disk", "61 % of /var/lib/catalog is used", service="catalog-3"),
    ]
    return [
        instance("catalog", 1, 1, Tags=["v1", "primary"], Meta={"version": "1.8.2", "commit": "5f0c2ab"}),
        instance("catalog", 3, 2, Tags=["v1"], Meta={"version": "1.8.2", "commit": "5f0c2ab"}),
        instance("catalog", 4, 3, Tags=["v2"], Meta={"version": "2.0.0", "commit": "c91d7e4"}, Checks=failing),
    ]


ROUTES: tuple[dict[str, Any], ...] = (
    *({"Kind": "service-defaults", "Name": name, "Protocol": "http"} for name in ("catalog", "search")),
    {
        "Kind": "service-resolver", "Name": "catalog", "DefaultSubset": "v1",
        "Subsets": {f"v{n}": {"Filter": f"Service.Meta.version matches `^{n}`"} for n in (1, 2)},
        "Failover": {"v2": {"ServiceSubset": "v1"}},
    },
    {
        "Kind": "service-splitter", "Name": "catalog",
        "Splits": [{"Weight": 90, "ServiceSubset": "v1"}, {"Weight": 10, "ServiceSubset": "v2"}],
    },
    {
        "Kind": "service-router", "Name": "catalog",
        "Routes": [
            {
                "Match": {"HTTP": {"PathPrefix": "/find", "Methods": ["GET"]}},
                "Destination": {"Service": "search", "PrefixRewrite": "/", "NumRetries": 2},
            },
            {
                "Match": {"HTTP": {"Header": [{"Name": "x-preview", "Exact": "yes"}]}},
                "Destination": {"ServiceSubset": "v2"},
            },
        ],
    },
)  # fmt: skip


@asynccontextmanager
async def site(directory: Path) -> AsyncIterator[Node]:
    """Serve the page of an empty cluster, from its server-1."""
    backend = SiteBackend()
    await backend.use_root()
    try:
        async with serving(directory, backend=backend, node="server-1", address="10.0.0.1") as node:
            yield node
    finally:
        await backend.close()


def chromium() -> str | None:
    """Return the path of a Chromium on this machine; the one without windows takes half of the CPU."""
    names = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
    return next(filter(None, map(shutil.which, names)), None)


@asynccontextmanager
async def launched(path: str) -> AsyncIterator[Browser]:
    """Start a headless Chromium."""
    async with async_playwright() as playwright:
        # Its sandbox needs a user other than root.
        browser = await playwright.chromium.launch(
            executable_path=path, args=_WITHOUT_GPU, chromium_sandbox=os.geteuid() != 0
        )
        yield browser
        await browser.close()
