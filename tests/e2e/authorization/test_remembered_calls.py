"""The servers remember calls through restarts, and a prediction says what it cannot know."""

import asyncio
import errno
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from cli.commands.intentions import prediction
from node.host.files import Unwritable
from node.server.membership import trusted_time
from node.server.traffic import call_evidence, call_record
from raftstate.model.proxy.traffic import CallerCounts, ObservedRequest, SidecarTraffic
from raftstate.model.proxy.transparent import EgressCounts
from tests.support.datacenters.status import lictor
from tests.support.nodes.federation import Datacenter, federation
from tests.support.promises import PATIENCE_S

SIX_DAYS_S = 6 * 86400
MESH_ONLY = {"Kind": "mesh", "Name": "mesh", "TransparentProxy": {"MeshDestinationsOnly": True}}
TEAM = """
service "api" { policy = "read" intentions = "write" }
service "web" { policy = "read" }
"""


def count(dc: Datacenter, node: str, source: str, *paths: str, age_s: float = 0.0) -> None:
    """Have an agent count calls to ``api``, as its sidecar would."""
    at = time.time() - age_s
    counts = CallerCounts(
        source, "http", 1, last_call=at, requests=tuple(ObservedRequest("GET", p, at) for p in paths)
    )
    services: Any = dc.nodes[node]._services
    services.agent.streams.traffic.ledger.record(source, "api", SidecarTraffic(1.0, (counts,)), 0.0)


def rule(source: str, prefix: str = "", action: str = "allow", destination: str = "api") -> dict[str, Any]:
    decision = {"Permissions": [{"Action": action, "HTTP": {"PathPrefix": prefix}}]} if prefix else {"Action": action}
    return {"SourceName": source, "DestinationName": destination, **decision}


async def predict(dc: Datacenter, *rows: Any, node: str = "server-1", token: str | None = None, **body: Any) -> Any:
    effects = await dc.put("/v1/mesh/simulate", {"Intentions": rows, **body}, node=node, token=token)
    return [(row["Effect"], row["Source"], row["Path"] or row["Reason"]) for row in effects]


async def until_cut(dc: Datacenter, source: str) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while not await predict(dc, rule(source, action="deny")):  # noqa: ASYNC110
            await asyncio.sleep(0.05)


@pytest.fixture(params=[1])
async def dc(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Datacenter]:
    monkeypatch.setattr(call_record, "EXCHANGE_INTERVAL_S", 0.1)
    async with federation(tmp_path, datacenters=1, servers=request.param, clients=1, acl=True) as fed:
        await fed["dc1"].put("/v1/batch", [{"Intention": rule("*")}])
        yield fed["dc1"]


@pytest.mark.parametrize("dc", [3], indirect=True)
async def test_calls_outlast_their_host_and_the_servers_until_every_file_is_lost(dc: Datacenter) -> None:
    started = time.time()
    assert await predict(dc, rule("web", action="deny")) == [], "a new cluster has lost nothing"
    count(dc, "client-1", "web", "/a", "/b", age_s=SIX_DAYS_S)
    services: Any = dc.nodes["client-1"]._services
    outbound = EgressCounts("example.com", 443, connections=1, last_connection=started - SIX_DAYS_S)
    services.agent.streams.traffic._egress.record("job-1", "job", 1.0, [outbound])
    await dc.stop("client-1")  # before its next report
    cut = [("cut", "web", "/b")]
    for name in dc.servers:
        assert await predict(dc, rule("web", "/a"), node=name) == cut
    assert await predict(dc, rule("web", "/a"), SinceSeconds=SIX_DAYS_S - 60) == []

    files = [server.data_dir / call_record.FILE for server in dc.config.servers()]
    async with asyncio.timeout(PATIENCE_S):
        while not all(file.exists() and b"/b" in file.read_bytes() for file in files):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    assert {file.stat().st_mode & 0o777 for file in files} == {0o600}
    await dc.stop()
    files[0].unlink()
    files[1].write_text("{")
    await dc.start()
    assert await predict(dc, rule("web", "/a")) == cut
    assert await predict(dc, rule("cart", action="deny")) == []
    seen = await dc.get("/v1/mesh/seen")
    assert [row["Source"] for row in (*seen["Pairs"], *seen["Egress"])] == ["web", "job"]
    assert [row[:2] for row in await predict(dc, ConfigEntries=[MESH_ONLY])] == [("cut", "job")]
    assert await predict(dc, ConfigEntries=[MESH_ONLY], SinceSeconds=60) == []

    await dc.stop()
    assert time.time() > started + 1, "the cluster's age is known to a second"
    for file in files:
        file.unlink()
    await dc.start()
    ((effect, source, reason),) = await predict(dc, rule("web", "/a"))
    assert (effect, source, "are lost" in reason) == ("depends", "*", True)
    assert [row[0] for row in await predict(dc, ConfigEntries=[MESH_ONLY])] == ["depends"]
    assert await predict(dc, rule("web")) == [], "widening needs no evidence"
    assert await predict(dc, rule("web", "/a"), SinceSeconds=0.001) == []


@pytest.mark.parametrize("cause", ["restart", "rollback", "full disk"])
async def test_calls_are_lost_if_a_server_has_run_without_saving_them(
    dc: Datacenter, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    def fail(path: Path, data: bytes) -> None:
        raise Unwritable(path, OSError(errno.ENOSPC, "No space left on device"))

    created_at = time.time()  # otherwise it is known only to a second
    monkeypatch.setattr(call_evidence, "cluster_created_at", lambda store: created_at)
    count(dc, "server-1", "web")
    await until_cut(dc, "web")
    await dc.stop()
    (server,) = dc.config.servers()
    if cause == "rollback":  # the previous release saves only the time
        (server.data_dir / trusted_time.FILE).write_text(str(time.time()))
    elif cause == "full disk":
        with monkeypatch.context() as patch:
            patch.setattr(call_record, "write_private", fail)
            await dc.start()
            await dc.stop()
    await dc.start()
    assert ("cut", "web") in [row[:2] for row in await predict(dc, rule("web", action="deny"))]
    effects = await predict(dc, rule("cart", action="deny"))
    assert [row[0] for row in effects] == ([] if cause == "restart" else ["depends"])


async def test_a_team_passes_unless_a_hidden_service_may_be_cut(dc: Datacenter) -> None:
    async def token_for(name: str, rules: str) -> dict[str, str]:
        await dc.put("/v1/acl/policy", {"Name": name, "Rules": rules})
        return {
            "token": (await dc.put("/v1/acl/token", {"Policies": [{"Name": name}]}))["SecretID"],
            "node": "client-1",
        }

    team = await token_for("team", TEAM)
    reader = await token_for("reader", TEAM.replace(' intentions = "write"', ""))
    count(dc, "client-1", "web", "/a")
    await until_cut(dc, "web")
    assert await predict(dc, rule("*", "/a"), **team) == []
    assert await predict(dc, rule("*", "/b"), **team) == [("cut", "web", "/a")]
    ((effect, _, reason),) = await predict(dc, rule("*", "/b"), **reader)
    assert (effect, "operator:read" in reason) == ("depends", True)

    count(dc, "client-1", "secret", "/a")
    await until_cut(dc, "secret")
    assert await predict(dc, rule("web", "/a"), **team) == []
    assert await predict(dc, rule("other"), **team) == []
    (hidden,) = await predict(dc, rule("*", "/a"), **team)
    assert hidden[:2] == ("depends", "*")
    for name in ("secret", "guess"):
        assert await predict(dc, rule(name, action="deny"), **team) == [hidden], "the answer confirms no name"


async def test_services_whose_calls_are_not_reported_are_in_doubt(dc: Datacenter) -> None:
    proxy = {"Kind": "connect-proxy", "Service": "proxy", "Port": 1, "Proxy": {"DestinationServiceName": "api"}}
    await dc.put("/v1/catalog/register", {"Node": "gone", "Address": "10.0.0.9", "Service": proxy})
    ((_, _, reason),) = await predict(dc, rule("web", action="deny"))
    assert "none of its hosts has reported" in reason
    await dc.put("/v1/agent/service/register", {"Name": "api", "Port": 1, "Connect": {"Native": True}})
    async with asyncio.timeout(PATIENCE_S):
        while "native apps" not in str(await predict(dc, rule("web", action="deny"))):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    assert await predict(dc, rule("web", action="deny", destination="db")) == []


async def test_the_preview_inherits_the_jwt_of_the_entry(dc: Datacenter) -> None:
    keys = {"Remote": {"URI": "http://127.0.0.1:1/keys"}}
    await dc.put("/v1/config", {"Kind": "jwt-provider", "Name": "login", "JSONWebKeySet": keys})
    await dc.put("/v1/config", {"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
    entry = {"JWT": {"Providers": [{"Name": "login"}]}, "Sources": [{"Name": "cart", "Action": "allow"}]}
    await dc.put("/v1/config", {"Kind": "service-intentions", "Name": "api", **entry})
    await dc.put("/v1/batch", [{"Intention": rule("web", destination="*")}])
    count(dc, "server-1", "web", "/a")
    await until_cut(dc, "web")
    ((effect, _, _),) = await predict(dc, rule("web"), Resolve=True)
    assert effect == "depends"


async def test_calls_through_a_wildcard_may_need_the_intention_to_a_hosts_own_service(
    dc: Datacenter, monkeypatch: pytest.MonkeyPatch
) -> None:
    def external(name: str, host: str) -> dict[str, Any]:
        return {"Kind": "service-defaults", "Name": name, "Destination": {"Addresses": [host], "Port": 443}}

    monkeypatch.setattr(prediction, "REPORTS_S", 0.0)
    monkeypatch.setenv("CONSUL_HTTP_TOKEN", dc.token)
    gateway = {"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "api"}]}
    for entry in (external("api", "*.example.com"), external("pay", "pay.example.com"), gateway):
        await dc.put("/v1/config", entry)
    rows = [rule("web", destination="pay"), rule("*", action="deny", destination="*")]
    await dc.put("/v1/batch", [{"Intention": row} for row in rows])
    count(dc, "server-1", "web")
    await until_cut(dc, "web")

    denial = rule("web", action="deny", destination="pay")
    for row in (denial, rule("web", "/", destination="pay")):
        ((effect, source, reason),) = await predict(dc, row)
        assert (effect, source, "pay.example.com through the wildcard of api" in reason) == ("depends", "web", True)
    assert await predict(dc, denial, SinceSeconds=0.001) == []
    assert await predict(dc, rule("cart", destination="pay"), rule("job", action="deny", destination="pay")) == []
    assert [row[:2] for row in await predict(dc, ConfigEntries=[external("new", "*.eu.example.com")])] == [
        ("depends", "web")
    ]
    assert await predict(dc, ConfigEntries=[external("new", "example.org")]) == []

    await dc.put("/v1/acl/policy", {"Name": "pay", "Rules": TEAM.replace("api", "pay")})
    token = (await dc.put("/v1/acl/token", {"Policies": [{"Name": "pay"}]}))["SecretID"]
    ((effect, source, reason),) = await predict(dc, denial, token=token, node="client-1")
    assert (effect, source, "the token cannot read" in reason) == ("depends", "*", True)
    assert await predict(dc, rule("cart", destination="pay"), token=token, node="client-1") == []

    assert "the intentions for pay are kept" in await lictor(dc, "intentions", "learn", "-apply", "-prune")
    assert "pay" in {row["DestinationName"] for row in await dc.get("/v1/connect/intentions")}


async def test_the_commands_report_what_they_cannot_judge(
    dc: Datacenter, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prediction, "REPORTS_S", 0.0)
    monkeypatch.setenv("CONSUL_HTTP_TOKEN", dc.token)
    await dc.put("/v1/agent/service/register", {"Name": "db", "Port": 1, "Connect": {"Native": True}})
    two = rule("web", "/a")
    two["Permissions"] += rule("web", "/unused")["Permissions"]
    rows = [two, rule("old"), rule("old", destination="db")]
    await dc.put("/v1/batch", [{"Intention": row} for row in rows])
    count(dc, "server-1", "web", "/a")
    await until_cut(dc, "web")
    file = tmp_path / "db.hcl"
    file.write_text('Intentions { Source = "old" Destination = "db" Action = "deny" }')
    assert "depends" in await lictor(dc, "intentions", "simulate", "-detailed-exitcode", str(file), code=2)
    file.write_text("Intentions {")
    await lictor(dc, "intentions", "simulate", "-detailed-exitcode", str(file), code=1)

    output = await lictor(dc, "intentions", "learn", "-apply", "-prune")
    assert "the intentions for db are kept" in output
    assert "no call has used these permissions of web => api: /unused." in output
    assert "To undo it: lictor undo" in output
    left = {(row["SourceName"], row["DestinationName"]) for row in await dc.get("/v1/connect/intentions")}
    assert left == {("web", "api"), ("old", "db")}
