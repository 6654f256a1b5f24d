"""Details in which responses match Consul's exactly, because client programs depend on them."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
from yarl import URL

from node.api.http.reads.selectors import row_filter
from node.api.http.responses.catalog import CatalogServiceRow, HealthRow
from raftstate.model.rows.catalog import Check
from raftstate.model.values.filter import BadFilter
from tests.support.api.http_api import serving
from tests.unit.node.api.http.support_api import text


async def test_agent_responses_match_consul(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        both = {"Name": "web", "Checks": [{"CheckID": "a", "TTL": "1h"}, {"CheckID": "b", "TTL": "1h"}]}
        await node.put("/v1/agent/service/register", both)
        await node.put("/v1/agent/check/update/a", {"Status": "passing", "Output": "x" * 5000})
        checks = await node.get("/v1/agent/checks")
        assert checks["a"]["Definition"] == {}, "how a check is made stays with its agent"
        assert checks["a"]["Output"] == "x" * 4096 + " ... (captured 4096 of 5000 bytes)"

        status, shown = await text(node, "GET", "/v1/agent/health/service/id/web")
        check = json.loads(shown)["Checks"][0]
        assert (status, check["Type"], check["Definition"]["Interval"], check["Definition"]["HTTP"]) == (
            503,
            "",
            "0s",
            "",
        )
        unknown = "/v1/agent/health/service/id/none?format=text"
        assert await text(node, "GET", unknown) == (404, "ServiceId none not found")
        for path, reason in (("id/web", "critical"), ("name/Z%C3%BCrich", "ServiceName Z rich Not Found")):
            async with node.http.get(f"{node.url}/v1/agent/health/service/{path}") as answer:
                assert answer.headers["X-Consul-Reason"] == reason

        one = {"Name": "web", "Check": {"CheckID": "c", "TTL": "1h"}}
        await node.put("/v1/agent/service/register?replace-existing-checks=1", one)
        assert set(await node.get("/v1/agent/checks")) == {"a", "b", "c"}, "only `true` and an empty value replace"
        await node.put("/v1/agent/service/register?replace-existing-checks=true", one)
        assert set(await node.get("/v1/agent/checks")) == {"c"}

        shown = await node.get("/v1/agent/self")
        assert shown["DebugConfig"]["SerfAdvertiseAddrLAN"].startswith("tcp://127.0.0.1:")
        latin = await text(node, "PUT", "/v1/agent/service/register", data='{"Name": "Zürich"}'.encode("latin-1"))
        assert latin == (400, "Request decode failed: byte 0xFC is not UTF-8")

        assert (await text(node, "GET", "/v1/agent/service/register"))[0] == 405
        assert (await text(node, "GET", "/v1/agent/service/"))[0] == 404
        assert await text(node, "PUT", "/v1/agent/check/register", json={"ID": "c", "TTL": "1h"}) == (
            400,
            "Missing check name",
        )


async def test_other_endpoints_match_consul(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        assert await node.get("/v1/catalog/gateway-services/g") is None
        assert await node.get("/v1/session/info/none") == []
        assert (await text(node, "PUT", "/v1/txn"))[0] == 400
        status, shown = await text(node, "PUT", "/v1/txn", json=[{"KV": {"Verb": "bogus", "Key": "a"}}])
        assert (status, json.loads(shown)["KnownLeader"]) == (409, True), "what writes nothing is a read"

        await node.put("/v1/config", {"Kind": "service-defaults", "Name": "web", "Protocol": "http"})
        await node.put(
            "/v1/config", {"Kind": "service-intentions", "Name": "web", "Sources": [{"Name": "a", "Action": "allow"}]}
        )
        ring = {
            "Policy": "ring_hash",
            "RingHashConfig": {"MinimumRingSize": 100},
            "HashPolicies": [{"SourceIP": True}],
        }
        await node.put("/v1/config", {"Kind": "service-resolver", "Name": "web", "LoadBalancer": ring})
        await node.put("/v1/config", {"Kind": "service-splitter", "Name": "web", "Splits": [{"Weight": 100}]})
        kinds = [entry["Kind"] for entry in await node.get("/v1/config/")]
        assert kinds == ["service-defaults", "service-intentions", "service-resolver", "service-splitter"]
        chain = (await node.get("/v1/discovery-chain/web"))["Chain"]
        balancer = chain["Nodes"][chain["StartNode"]]["LoadBalancer"]
        assert balancer["RingHashConfig"] == {"MinimumRingSize": 100}, "the splitter hashes as its first resolver"


HEALTH = {"Service": {"Service": "web", "Port": 80, "Connect": {}, "Proxy": {"Mode": ""}}, "Checks": []}


@pytest.mark.parametrize(
    ("expression", "held"),
    [
        ("Service.Connect.Native == false", True),
        ("Service.Connect.Native != true", True),
        ("Service.Connect.Native == true", False),
        ("Service.Proxy.LocalServicePort == 0", True),
        ("Service.Meta.version == 0", False),
        ("Service.Proxy.Upstreams.LocalBindPort == 0", False),
        ('Service.Kind == ""', True),
    ],
)
async def test_an_omitted_field_equals_its_zero_value(expression: str, held: bool) -> None:
    matches = await row_filter(expression, HealthRow)
    assert await matches(HEALTH) is held


@pytest.mark.parametrize(
    ("expression", "row"),
    [
        ("Definition.Interval == 1", Check),
        ("Checks.Definition is empty", HealthRow),
        ("Port == 1", CatalogServiceRow),
    ],
)
async def test_an_unknown_filter_selector_is_rejected(expression: str, row: type) -> None:
    with pytest.raises(BadFilter, match="is not valid"):
        await row_filter(expression, row)


async def test_http_only_settings_are_rejected_for_tcp(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:

        async def entry(kind: str, name: str, **fields: Any) -> tuple[int, str]:
            return await text(node, "PUT", "/v1/config", json={"Kind": kind, "Name": name, **fields})

        exact = "/v1/connect/intentions/exact?source=cli&destination="
        requests = {"Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]}
        split = {"Splits": [{"Weight": 100}]}
        assert await text(node, "PUT", exact + "new", json=requests) == (200, "true"), "no protocol is declared"
        assert (await entry("service-splitter", "new", **split))[0] == 400
        status, said = await entry("service-intentions", "bare", Sources=[{"Name": "cli", **requests}])
        assert (status, "protocol 'tcp'" in said) == (400, True), "an entry needs the protocol, as in Consul"
        await entry("service-defaults", "db", Protocol="tcp")
        for status, said in (
            await text(node, "PUT", exact + "db", json=requests),
            await entry("service-intentions", "db", Sources=[{"Name": "cli", **requests}]),
            await entry("service-splitter", "db", **split),
            await entry("service-defaults", "new", Protocol="tcp"),
            await text(node, "PUT", "/v1/batch", json=[
                {"ConfigEntry": {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "tcp"}}},
            ]),
        ):  # fmt: skip
            assert (status, "tcp" in said) == (400, True), said
        assert (await entry("service-defaults", "web", Protocol="HTTP", Meta={"n": 1, "f": 1.5, "b": True}))[0] == 200
        highest = f"/v1/config?cas={2**64 - 1}"
        entry_of_web = {"Kind": "service-defaults", "Name": "web"}
        assert await text(node, "PUT", highest, json=entry_of_web) == (200, "false"), "an index that Go clients send"
        shown = await node.get("/v1/config/service-defaults/web")
        assert (shown["Protocol"], shown["Meta"]) == ("http", {"n": "1", "f": "1.5", "b": "1"}), "as Consul reads it"
        assert (await entry("service-splitter", "web", **split))[0] == 200
        assert await text(node, "PUT", exact + "web", json=requests) == (200, "true")
        assert (await text(node, "DELETE", "/v1/config/service-defaults/web"))[0] == 400


async def test_all_misspelled_fields_are_reported_together(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        body = {"Name": "web", "Prot": 80, "Chekcs": [], "Check": {"TTTL": "1s"}}
        status, said = await text(node, "PUT", "/v1/agent/service/register", json=body)
        assert (status, [name in said for name in ("'Prot'", "'Chekcs'", "'TTTL'")]) == (400, [True] * 3), said
        entry = {"Kind": "service-defaults", "Name": "web", "Prot": "http", "Metta": {}}
        status, said = await text(node, "PUT", "/v1/config", json=entry)
        assert (status, "Prot, Metta: unknown fields; known: " in said) == (400, True), said


async def test_central_configuration_is_merged_on_request(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        upstreams = [{"DestinationName": "db", "LocalBindPort": 9191, "Config": {"connect_timeout_ms": 7}}]
        proxy = {"Upstreams": upstreams, "Config": {"local_connect_timeout_ms": 5}}
        sidecar = {"Port": 21000, "Proxy": proxy}
        await node.put(
            "/v1/agent/service/register", {"Name": "web", "Port": 80, "Connect": {"SidecarService": sidecar}}
        )
        parts = {"Defaults": {"ConnectTimeoutMs": 9, "Limits": {"MaxConnections": 3}}}
        for entry in (
            {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http", "bind_port": 20000}},
            {"Kind": "service-defaults", "Name": "web", "LocalConnectTimeoutMs": 6, "UpstreamConfig": parts},
            {"Kind": "service-defaults", "Name": "db", "Protocol": "grpc"},
        ):
            await node.put("/v1/config", entry)
        own = {"protocol": "http", "bind_port": 20000, "local_connect_timeout_ms": 5}
        for path, inner in (
            ("/v1/health/connect/web", lambda rows: rows[0]["Service"]["Proxy"]),
            ("/v1/catalog/connect/web", lambda rows: rows[0]["ServiceProxy"]),
            ("/v1/catalog/node-services/n1", lambda found: found["Services"][1]["Proxy"]),
        ):
            assert inner(await node.get(path))["Config"] == proxy["Config"], path
            shown = inner(await node.get(f"{path}?merge-central-config&stale"))
            assert shown["Config"] == own, path
            upstream = {"protocol": "grpc", "connect_timeout_ms": 7, "limits": {"max_connections": 3}}
            assert shown["Upstreams"][0]["Config"] == upstream, path
        await node.put("/v1/config", {"Kind": "service-defaults", "Name": "web", "Protocol": "http2"})
        (row,) = await node.get("/v1/health/service/web?merge-central-config&stale")
        assert row["Service"]["Proxy"]["Config"]["protocol"] == "http2", "a service without a sidecar's registration"


async def test_empty_values_and_old_spellings_work(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.put("/v1/session/create", {"Behavior": "", "Checks": []})
        assert [row["Behavior"] for row in await node.get("/v1/session/list")] == ["release"]
        await node.put("/v1/kv/a/b", 1)
        assert await node.get("/v1/kv/?keys&seperator=/") == ["a/"]
        await node.put("/v1/config", {"Kind": "service-defaults", "Name": "web", "Hash": 14695981039346656037})
        assert "Hash" not in await node.get("/v1/config/service-defaults/web")
        await node.put("/v1/agent/maintenance?enable=true")
        assert await node.get("/v1/health/state/maintenance") == [], "as in Consul, such a check is critical"


async def test_upstreams_are_shown_as_they_were_registered(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        given = [
            {"DestinationName": "db", "LocalBindPort": 9191},
            {"DestinationName": "kv", "LocalBindPort": 9192, "LocalBindAddress": "127.0.0.1"},
        ]
        proxy = {
            "Kind": "connect-proxy",
            "Port": 8001,
            "Proxy": {"DestinationServiceName": "web", "Upstreams": given},
        }
        await node.put("/v1/agent/service/register", proxy | {"Name": "here"})
        service = proxy | {"Service": "there"}
        await node.put("/v1/catalog/register", {"Node": "ext", "Address": "127.0.0.9", "Service": service})
        shown = (await node.get("/v1/agent/service/here"))["Proxy"]["Upstreams"]
        by_agent = [one | {"DestinationType": "service", "MeshGateway": {}} for one in given]
        assert shown == by_agent, "the agent fills the type in, as Consul's, and nothing else"
        (row,) = await node.get("/v1/catalog/service/there")
        assert row["ServiceProxy"]["Upstreams"] == [one | {"DestinationType": "", "MeshGateway": {}} for one in given]


async def test_an_upstream_may_name_the_agents_own_datacenter(tmp_path: Path) -> None:
    def web(datacenter: str) -> dict[str, Any]:
        upstream = {"DestinationName": "db", "LocalBindPort": 9191, "Datacenter": datacenter}
        return {"Name": "web", "Connect": {"SidecarService": {"Port": 8001, "Proxy": {"Upstreams": [upstream]}}}}

    async with serving(tmp_path) as node:
        await node.put("/v1/agent/service/register", web("dc1"))
        (shown,) = (await node.get("/v1/agent/service/web-sidecar-proxy"))["Proxy"]["Upstreams"]
        assert shown["Datacenter"] == "dc1"
        await node.put("/v1/agent/service/register", web("dc2"))
        (row,) = await node.get("/v1/catalog/service/web-sidecar-proxy")
        assert row["ServiceProxy"]["Upstreams"][0]["Datacenter"] == "dc2"
        said = await node.put("/v1/agent/service/register", web("dc 2"), status=400)
        assert "Datacenter 'dc 2' must be at most 64 letters" in str(said)


async def test_an_upstream_is_a_service(tmp_path: Path) -> None:
    upstream = {"DestinationName": "db", "DestinationType": "prepared_query", "LocalBindPort": 9191}
    web = {"Name": "web", "Port": 80, "Connect": {"SidecarService": {"Proxy": {"Upstreams": [upstream]}}}}
    async with serving(tmp_path) as node:
        said = await node.put("/v1/agent/service/register", web, status=400)
        assert "upstream 'db': DestinationType 'prepared_query' is not supported: name a service" in str(said)


async def test_an_intention_round_trips(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        exact = "/v1/connect/intentions/exact?source=web&destination=db"
        await node.put(exact, {"Action": "allow", "Description": "d"})
        read = await node.get(exact)
        await node.put(exact, read)
        assert (await node.get(exact))["ID"] == read["ID"]
        by_id = f"/v1/connect/intentions/{read['ID']}"
        assert await text(node, "DELETE", by_id) == (200, "true")
        assert (await text(node, "DELETE", by_id))[0] == 500, "as in Consul"


async def test_legacy_consul_intention_fields_are_kept_or_rejected(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        old = {"LegacyID": "957ecd87-51de-3154-a67e-e125ff0eb538", "LegacyCreateTime": "2026-12-18T02:13:07Z"}
        first = {"Name": "a", "Action": "allow", "LegacyMeta": {"k": "v"}, **old}
        entry = {"Kind": "service-intentions", "Name": "b", "Sources": [first]}
        await node.put("/v1/config", entry)
        assert (await node.get("/v1/connect/intentions"))[0]["Meta"] == {"k": "v"}
        entry["Sources"] = [first, {"Name": "c", "Action": "allow", **old}]
        status, said = await text(node, "PUT", "/v1/config", json=entry)
        assert (status, "Sources[1].LegacyMeta" in said) == (400, True), said


async def test_parameters_that_select_unsupported_features(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        assert await node.get("/v1/health/service/web?peer=other") == []
        for path in ("/v1/kv/key?peer=other", "/v1/discovery-chain/web?compile-dc=dc.2"):
            assert (await text(node, "GET", path))[0] == 400, path
        assert [one["Name"] for one in await node.get('/v1/agent/members?filter=Name=="n1"')] == ["n1"]
        assert await node.get('/v1/agent/members?filter=Name=="other"') == []
        assert await node.get("/v1/agent/members?wan=1") == [], "no server"
        assert (await text(node, "GET", "/v1/agent/members?filter=Nmae==n1"))[0] == 400


async def test_unsupported_endpoints_explain_why(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        for path, why in (
            ("operator/keyring", "there is no gossip"),
            ("operator/other", "see /v1/openapi.json"),
        ):
            status, said = await text(node, "GET", f"/v1/{path}")
            assert (status, why in said) == (501, True), said


async def test_the_agent_reports_the_fields_that_nomad_needs(tmp_path: Path) -> None:
    async with serving(tmp_path, dns_addresses=("127.0.0.1", "::1")) as node:
        found = await node.get("/v1/agent/self")
        dns = ["tcp://127.0.0.1:8600", "udp://127.0.0.1:8600", "tcp://[::1]:8600", "udp://[::1]:8600"]
        assert found["DebugConfig"]["DNSAddrs"] == dns
        assert found["DebugConfig"]["EnableDebug"] is False, "consul debug requires the key"
        assert (found["DebugConfig"]["GRPCTLSPort"], found["Member"]["Tags"]["segment"]) == (-1, "")


async def test_an_agent_lists_supported_envoy_versions(tmp_path: Path) -> None:
    """Nomad starts the first one, and nothing if there is none."""
    locked = (Path(__file__).parents[5] / "requirements.lock").read_text()
    for port in (8502, 0):
        async with serving(tmp_path, grpc_port=port) as node:
            named = (await node.get("/v1/agent/self"))["xDS"]["SupportedProxies"]["envoy"]
            assert bool(named) == bool(port)
            assert not named or f"\nenvoy-server=={named[0]}\n" in locked


async def test_the_kv_root_redirect_preserves_the_query(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        url = f"{node.url}/v1/kv?separator=%0D%0AX-Made-Up:%20yes&recurse"
        async with node.http.get(URL(url, encoded=True), allow_redirects=False) as answer:
            assert answer.status == 301
            assert answer.headers["Location"] == "/v1/kv/?separator=%0D%0AX-Made-Up:%20yes&recurse"


async def test_waiting_for_a_first_certificate_respects_the_wait_time(tmp_path: Path) -> None:
    async with serving(tmp_path) as node, asyncio.timeout(8):
        leaf = await node.get("/v1/agent/connect/ca/leaf/web?index=18446744073709551615&wait=1ms")
        assert leaf["Service"] == "web"
