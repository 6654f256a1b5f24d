"""A question about a few services has the answer that the whole mesh gives, and reads nothing of unrelated ones."""

import random
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from node.backend.interface import QueryResult
from node.backend.protocol.enforcement_rpcs import GetEnforcement, Subject
from node.errors import NodeError, Refused, Unsupported
from node.observability.diagnosis.collector import Collector, focus, mesh
from node.observability.traffic.snapshot import decode_traffic
from node.observability.traffic.view import MeshView
from node.server.enforcement.scope import Scope
from tests.support.api.http_api import Node, SigningBackend, TestCa, serving

pytestmark = pytest.mark.slow
NAMES = (*"abcdefghijklmnop", "A")
LONG_AGO = "2020-01-01T00:00:00Z"


class CountingBackend(SigningBackend):
    """Counts the entries and intentions that are read. An old server lacks the queries for a few services."""

    is_old = False
    old_error: NodeError = Unsupported("unknown query")
    rows = 0

    async def query(self, name: str, params: Mapping[str, Any] | None = None, **options: Any) -> QueryResult:
        if self.is_old and name.endswith(".of_services"):
            raise self.old_error
        result = await super().query(name, params, **options)
        if name.startswith(("config.", "intentions.")) and isinstance(result.raw, list):
            self.rows += len(result.raw)
        return result


@pytest.fixture
def traffic(monkeypatch: pytest.MonkeyPatch) -> dict[str, list[Any]]:
    reports: dict[str, list[Any]] = {"Pairs": [], "Sidecars": []}

    async def read(*arguments: Any) -> tuple[int, dict[str, Any]]:
        return 1, reports

    async def send_probes(*arguments: Any) -> tuple[()]:
        return ()

    monkeypatch.setattr(Collector, "send_probes", send_probes)
    monkeypatch.setattr(MeshView, "read", read)
    monkeypatch.setattr(MeshView, "refresh", read)
    return reports


async def backend_with_ca() -> CountingBackend:
    backend = CountingBackend(TestCa())
    await backend.use_root()
    return backend


async def register(node: Node, name: str, upstreams: list[str], *, has_sidecar: bool = True) -> None:
    host = {"Node": "host", "Address": "127.0.0.1"}
    await node.put("/v1/catalog/register", host | {"Service": {"ID": f"{name}-1", "Service": name, "Port": 80}})
    if not has_sidecar:
        return
    declared = [{"DestinationName": other, "LocalBindPort": 9000 + at} for at, other in enumerate(upstreams)]
    proxy = {"DestinationServiceName": name, "DestinationServiceID": f"{name}-1", "Upstreams": declared}
    sidecar = {"Service": f"{name}-sidecar-proxy", "Kind": "connect-proxy", "Port": 21000, "Proxy": proxy}
    await node.put("/v1/catalog/register", host | {"Service": sidecar})


def report_of(name: str, upstreams: list[str]) -> dict[str, Any]:
    needs = {"Upstreams": [{"Name": other, "Service": other} for other in upstreams]}
    return {"Service": name, "Instance": f"{name}-1", "Node": "host", "Ready": True, "Dependencies": needs}


def entries_for(draw: random.Random) -> Iterator[dict[str, Any]]:
    def service() -> dict[str, str]:
        return {"Service": draw.choice(NAMES)}

    yield {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}
    for _ in range(6):
        kind, body = draw.choice([
            ("service-resolver", {"Redirect": service()}),
            ("service-resolver", {"Failover": {"*": service()}}),
            ("service-splitter", {"Splits": [{"Weight": 50, **service()}, {"Weight": 50, **service()}]}),
            ("service-router", {"Routes": [{"Match": {"HTTP": {"PathPrefix": "/x"}}, "Destination": service()}]}),
            ("service-defaults", {"Protocol": "tcp"}),
            ("service-defaults", {"Destination": {"Addresses": ["shop.example"], "Port": 443}}),
        ])  # fmt: skip
        yield {"Kind": kind, "Name": draw.choice(NAMES), **body}
    if draw.random() < 0.5:
        yield {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "web", "Port": 8080}]}
        rules = [{"Services": [{"Name": name} for name in draw.sample(NAMES, 3)]}]
        yield {"Kind": "http-route", "Name": "shop", "Parents": [{"Name": "edge"}], "Rules": rules}
    for name in draw.sample((*NAMES, "*"), 12):
        actions = ("allow", "allow", "allow", "deny")
        callers = draw.sample((*NAMES, "*", "b-1"), 8)
        sources = [{"Name": caller, "Action": draw.choice(actions)} for caller in callers]
        yield {"Kind": "service-intentions", "Name": name, "Sources": sources}


async def fill(node: Node, draw: random.Random, traffic: dict[str, list[Any]]) -> list[tuple[str, str]]:
    """Write a mesh with faults, and return the pairs of callers and upstreams."""
    pairs = []
    for name in draw.sample(NAMES, 14):
        upstreams = draw.sample(NAMES, 2)
        has_sidecar = draw.random() < 0.9
        await register(node, name, upstreams, has_sidecar=has_sidecar)
        if has_sidecar:
            traffic["Sidecars"].append(report_of(name, upstreams))
            pairs += [(name, other) for other in upstreams]
    denied, *failing = draw.sample(pairs, draw.randint(1, 5))
    refusal = {"RefusalsPerSecond": 2.0, "LastRefusal": LONG_AGO, "RefusedBy": {"Kind": "denied", "Text": "denied"}}
    traffic["Pairs"].append({"Source": denied[0], "Destination": denied[1], **refusal})
    for source, destination in failing:
        rates = {"CallsPerSecond": 5.0, "ErrorsPerSecond": 5.0, "LastCall": LONG_AGO, "LastError": LONG_AGO}
        failure = {"FailedBy": "status 503", "FailureReason": "server-error"}
        traffic["Pairs"].append({"Source": source, "Destination": destination, **rates, **failure})
    for entry in entries_for(draw):
        async with node.http.put(f"{node.url}/v1/config", json=entry) as response:
            assert response.status in (200, 400, 500), await response.text()  # some contradict each other
    return pairs


@pytest.mark.parametrize("seed", range(8))
async def test_the_answers_are_those_of_the_whole_mesh(
    seed: int, tmp_path: Path, traffic: dict[str, list[Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    backend = await backend_with_ca()
    async with serving(tmp_path, backend=backend) as node:
        pairs = await fill(node, random.Random(seed), traffic)
        whole = await node.get("/v1/mesh/status")
        assert len({item["Code"] for item in whole["Troubles"]}) > 2
        for name in (*NAMES, "edge"):
            own = await node.get("/v1/mesh/status", params={"service": name})
            assert own["Troubles"] == [
                item for item in whole["Troubles"] if name in (item["Service"], item["Source"])
            ]
            assert own["Unverified"] == whole["Unverified"]

        async def answers() -> list[Any]:
            questions = [*pairs, ("edge", "a")]
            return [await node.get(f"/v1/mesh/why?source={start}&destination={end}") for start, end in questions]

        focused = await answers()
        backend.is_old = True
        assert await answers() == focused
        monkeypatch.setattr(
            mesh, "read_focus", lambda collector, _, reports: focus.read_focus(collector, focus.WHOLE_MESH, reports)
        )
        assert await answers() == focused


@pytest.mark.parametrize(
    "path",
    [
        "mesh/why?source=web&destination=api",
        "mesh/status?service=api",
        "mesh/outside/api",
        "internal/ui/service-kinds",
    ],
)
async def test_an_old_datacenter_may_refuse_the_queries_that_it_lacks(
    path: str, tmp_path: Path, traffic: dict[str, list[Any]]
) -> None:
    backend = await backend_with_ca()
    async with serving(tmp_path, backend=backend) as node:
        await register(node, "web", ["api"])
        expected = await node.get(f"/v1/{path}")
        backend.is_old = True
        backend.old_error = Refused("Permission denied: the token lacks permission 'acl:read'", http_status=403)
        assert await node.get(f"/v1/{path}") == expected


def test_only_the_calls_and_upstreams_of_examined_services_remain() -> None:
    pairs = [{"Source": source, "Destination": end} for source, end in (("a", "API"), ("a", "b"), ("api@dc2", "b"))]
    whole = decode_traffic({"Pairs": pairs, "Sidecars": [report_of("a", ["api", "b"]), report_of("api", ["b"])]})
    part = focus.within_focus(whole, {"api"})
    assert part.pairs == whole.pairs[::2]
    assert [[item.service for item in proxy.needs.upstreams] for proxy in part.proxies] == [["api"], ["b"]]


async def test_unrelated_services_add_no_rows(tmp_path: Path, traffic: dict[str, list[Any]]) -> None:
    backend = await backend_with_ca()
    paths = (
        "mesh/why?source=web&destination=api",
        "mesh/why?source=api&destination=web",
        "mesh/status?service=api",
        "mesh/outside/api",
        "internal/ui/service-kinds",
    )
    async with serving(tmp_path, backend=backend) as node:

        async def add(name: str, caller: str, upstreams: list[str]) -> None:
            await register(node, name, upstreams)
            traffic["Sidecars"].append(report_of(name, upstreams))
            await node.put("/v1/config", {"Kind": "service-defaults", "Name": name, "Protocol": "http"})
            await node.put("/v1/config", {"Kind": "service-resolver", "Name": name, "ConnectTimeout": "3s"})
            sources = [{"Name": caller, "Action": "allow"}]
            await node.put("/v1/config", {"Kind": "service-intentions", "Name": name, "Sources": sources})

        async def rows_for(path: str) -> int:
            backend.rows = 0
            await node.get(f"/v1/{path}")
            return backend.rows

        await add("api", "web", [])
        await add("web", "nobody", ["api"])
        before = [await rows_for(path) for path in paths]
        assert all(before[:3])
        for number in range(10):
            await add(f"other-{number}", f"other-{number + 1}", ["api", f"other-{number - 1}"])
        assert [await rows_for(path) for path in paths] == before

        subjects = (Subject.INTENTIONS, Subject.REVOCATIONS)
        scope = Scope(GetEnforcement(subjects, ("api",), omits_others=True))
        assert scope.services_in(backend.machine.store) == ["api"]
        assert [scope.subjects_of("", [name]) for name in ("api", "web")] == [set(subjects), set()]


@pytest.mark.parametrize("query", ["service=", "service=api&fresh", "service=api&objects"])
async def test_a_service_is_refused_with_what_needs_the_whole_mesh(query: str, tmp_path: Path) -> None:
    async with serving(tmp_path) as node, node.http.get(f"{node.url}/v1/mesh/status?{query}") as response:
        assert response.status == 400
