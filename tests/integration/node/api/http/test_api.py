"""Consul's HTTP API, family by family: shapes, statuses, headers, blocking."""

import asyncio
import base64
import re
import shutil
import socket
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from node.api.http.requests.context import HttpOptions
from node.backend.interface import Contact
from node.errors import Busy, NoLeader, UnknownOutcome
from tests.support.api.http_api import Node, serving
from tests.support.api.local_backend import LocalBackend
from tests.support.promises import eventually
from tests.unit.node.api.http.support_api import text

WEB = {"Name": "web", "ID": "web-1", "Port": 80, "Tags": ["a", "b"], "Meta": {"v": "1"}, "Check": {"TTL": "30s"}}


async def test_agent_register_shapes(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.put("/v1/agent/service/register", WEB)
        service = (await node.get("/v1/agent/services"))["web-1"]
        assert service == {
            "ID": "web-1", "Service": "web", "Tags": ["a", "b"], "Meta": {"v": "1"}, "Port": 80, "Address": "",
            "Weights": {"Passing": 1, "Warning": 1},
            "EnableTagOverride": False, "Datacenter": "dc1",
        }  # fmt: skip
        check = (await node.get("/v1/agent/checks"))["service:web-1"]
        assert (check["Status"], check["Type"], check["ServiceName"]) == ("critical", "ttl", "web")
        await node.put("/v1/agent/check/pass/service:web-1?note=fine")
        health = await node.get("/v1/health/service/web?passing")
        assert [entry["Service"]["ID"] for entry in health] == ["web-1"]
        assert {check["CheckID"] for check in health[0]["Checks"]} == {"serfHealth", "service:web-1"}
        assert health[0]["Node"]["ID"] == node.agent.node_id
        await node.put("/v1/agent/service/deregister/web-1")
        assert await node.get("/v1/catalog/service/web") == []
        assert await node.get("/v1/agent/checks") == {}


async def test_a_sidecar_gets_a_port_on_which_nothing_listens(tmp_path: Path) -> None:
    async def port_of_sidecar(node: Node, name: str) -> int:
        await node.put("/v1/agent/service/register", {"Name": name, "Connect": {"SidecarService": {}}})
        return int((await node.get("/v1/agent/services"))[f"{name}-sidecar-proxy"]["Port"])

    async with serving(tmp_path) as node:
        port = await port_of_sidecar(node, "web")
        await node.put("/v1/agent/service/deregister/web")
        with socket.create_server(("127.0.0.1", port)):  # such as the upstream of another sidecar
            assert await port_of_sidecar(node, "api") > port


async def test_loosely_spelled_registration(tmp_path: Path) -> None:
    body = {
        "name": "loose", "port": 9, "enabletagoverride": True, "tags": None, "connect": {"sidecar_service": {}},
        "checks": [{"http": "http://127.0.0.1:1/", "interval": "10s"}, {"ttl": 5_000_000_000}],
    }  # fmt: skip
    async with serving(tmp_path) as node:
        await node.put("/v1/agent/service/register", body)
        services = await node.get("/v1/agent/services")
        assert set(services) == {"loose", "loose-sidecar-proxy"}
        proxy = services["loose-sidecar-proxy"]
        assert (proxy["Kind"], 21000 <= proxy["Port"] <= 21255) == ("connect-proxy", True)
        assert proxy["Proxy"]["DestinationServiceID"] == "loose"
        assert proxy["Proxy"]["LocalServicePort"] == 9
        checks = await node.get("/v1/agent/checks")
        assert {"service:loose:1", "service:loose:2", "service:loose-sidecar-proxy:1"} < set(checks)
        await node.put("/v1/agent/service/deregister/loose")
        assert await node.get("/v1/agent/services") == {}


@pytest.mark.parametrize(
    ("body", "part"),
    [
        ({}, "Missing service name"),
        ({"Name": "x", "Port": 70000}, "port"),
        ({"Name": "x", "Check": {"HTTP": "http://x"}}, "Interval"),
        ({"Name": "x", "Check": {"Args": ["true"], "Interval": "1s"}}, "Scripts are disabled"),
        ({"Name": "x", "Port": "eighty"}, "Port"),
        ({"Name": "x", "Kind": "connect-proxy", "Port": 1}, "DestinationServiceName"),
        ({"Name": "x", "Check": {"TTL": "soon"}}, "duration"),
        (
            {"Name": "x", "Connect": {"SidecarService": {"Proxy": {"Mode": "opaque"}}}},
            "Proxy.Mode 'opaque'",
        ),
    ],
)
async def test_bad_registration_is_400(tmp_path: Path, body: dict[str, Any], part: str) -> None:
    async with serving(tmp_path) as node:
        assert part in await node.put("/v1/agent/service/register", body, status=400)


async def test_a_registration_rejected_by_the_catalog_changes_nothing(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        body = {"Name": "a:b", "Port": 80, "Connect": {"SidecarService": {}}}
        said = await node.put("/v1/agent/service/register", body, status=400)
        assert "':'" in said
        assert await node.get("/v1/agent/services") == {}
        assert not list((tmp_path / "agent" / "services").glob("*.json"))


async def test_blocking_read_wakes_on_change_and_times_out_unchanged(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        async with node.http.get(node.url + "/v1/health/service/web") as answer:
            index = answer.headers["X-Consul-Index"]
            assert answer.headers["X-Consul-KnownLeader"] == "true"
            assert answer.headers["X-Consul-LastContact"] == "0"
        parked = asyncio.create_task(node.get(f"/v1/health/service/web?index={index}&wait=10s"))
        await node.put("/v1/agent/service/register", WEB)
        assert [entry["Service"]["Service"] for entry in await parked] == ["web"]
        async with node.http.get(node.url + "/v1/health/service/other") as answer:
            index = answer.headers["X-Consul-Index"]
        async with node.http.get(node.url + f"/v1/health/service/other?index={index}&wait=50ms") as answer:
            assert answer.headers["X-Consul-Index"] == index


async def test_cached_reads_track_changes_and_report_it_in_headers(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        async with node.http.get(node.url + "/v1/health/service/web?cached") as answer:
            assert (answer.headers["X-Cache"], await answer.json()) == ("MISS", [])
            index = answer.headers["X-Consul-Index"]
        parked = asyncio.create_task(node.get(f"/v1/health/service/web?cached&index={index}&wait=10s"))
        await node.put("/v1/agent/service/register", WEB)
        assert len(await parked) == 1
        async with node.http.get(node.url + "/v1/health/service/web?cached") as answer:
            assert answer.headers["X-Cache"] == "HIT"


@pytest.mark.parametrize(
    ("query", "said"),
    [
        ("index=x", "Invalid index"), ("index=-1", "Invalid index"), ("wait=soon", "Invalid wait time"),
        ("stale&consistent", "Cannot specify ?stale with ?consistent"), ("passing=perhaps", "passing"),
        ("filter=Service.Port%20is", "boolean expression"),
    ],
)  # fmt: skip
async def test_bad_parameters_are_400(tmp_path: Path, query: str, said: str) -> None:
    async with serving(tmp_path) as node:
        status, body = await text(node, "GET", f"/v1/health/service/web?{query}")
        assert (status, said in body) == (400, True), body


async def test_cross_cutting_rules(tmp_path: Path) -> None:
    async with serving(tmp_path, http_options=HttpOptions(body_bytes_max=2000)) as node:
        status, message = await text(node, "GET", "/v1/catalog/nodes?dc=mars")
        assert status == 500
        assert message.startswith("No path to datacenter 'mars'")
        async with node.http.post(node.url + "/v1/agent/services") as answer:
            assert (answer.status, answer.headers["Allow"]) == (405, "OPTIONS,GET")
        assert (await text(node, "GET", "/v1/nothing"))[0] == 404
        assert (await text(node, "GET", "/v1/operator/keyring"))[0] == 501
        assert (await text(node, "PUT", "/v1/agent/service/register", data=b"x" * 3000))[0] == 413
        assert (await text(node, "PUT", "/v1/agent/service/register", data=b"{"))[0] == 400
        assert await text(node, "GET", "/v1/acl/tokens") == (401, "ACL support disabled")
        assert "\n    " in (await text(node, "GET", "/v1/agent/self?pretty"))[1]
        for headers in ({"Host": "evil.example"}, {"Origin": "http://evil.example"}, {"Origin": "http://6.6.6.6"}):
            status, said = await text(node, "PUT", "/v1/agent/service/register", json=WEB, headers=headers)
            assert status == 403, (headers, said)
        for headers in ({"Origin": "http://localhost:1"}, {"Host": "127.0.0.1:8500"}, {"Host": "[::1]:8500"}):
            assert (await text(node, "PUT", "/v1/agent/service/register", json=WEB, headers=headers))[0] == 200


async def test_backend_errors_have_their_texts(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        for error, status, part in (
            (NoLeader(), 500, "No cluster leader"),
            (UnknownOutcome(), 500, "same X-Lictor-Request-Id"),
            (Busy(), 429, "try again"),
        ):
            node.backend.away = error
            answer = await text(node, "PUT", "/v1/kv/a", data=b"1")
            assert answer[0] == status
            assert part in answer[1]
        node.backend.away = None
        assert (await text(node, "PUT", "/v1/kv/a", data=b"1", headers={"X-Lictor-Request-Id": "x"}))[0] == 400


async def test_request_id_makes_a_retry_safe(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        headers = {"X-Lictor-Request-Id": "0123456789abcdef"}
        for _ in range(2):
            answer = await text(node, "PUT", "/v1/kv/once?cas=0", data=b"1", headers=headers)
            assert answer == (200, "true")


async def test_roots_and_leaf(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        roots = await node.get("/v1/connect/ca/roots")
        assert roots["ActiveRootID"] == roots["Roots"][0]["ID"]
        async with node.http.get(node.url + "/v1/agent/connect/ca/leaf/web") as answer:
            leaf = await answer.json()
            index = int(answer.headers["X-Consul-Index"])
        assert leaf["ServiceURI"].endswith("/ns/default/dc/dc1/svc/web")
        assert "PRIVATE KEY" in leaf["PrivateKeyPEM"]
        assert leaf["ModifyIndex"] == index
        assert await node.get("/v1/agent/connect/ca/leaf/web") == leaf
        config = await node.get("/v1/connect/ca/configuration")
        assert await node.put("/v1/connect/ca/configuration", config) == "true"


async def test_config_events_snapshot(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        entry = {"Kind": "service-defaults", "Name": "web", "Protocol": "http"}
        assert await node.put("/v1/config", entry) == "true"
        assert (await node.get("/v1/config/service-defaults/web"))["Protocol"] == "http"
        assert (await node.get("/v1/discovery-chain/web"))["Chain"]["Protocol"] == "http"
        assert (await text(node, "GET", "/v1/config/service-defaults/none"))[0] == 404
        said = await text(node, "PUT", "/v1/event/fire/deploy?node=((")
        assert said == (400, "Invalid filter '((': missing ): ((")
        async with node.http.put(node.url + "/v1/event/fire/deploy", data=b"v2") as answer:
            fired = await answer.json()
        listed = await node.get("/v1/event/list?name=deploy")
        assert [(one["ID"], one["Payload"]) for one in listed] == [(fired["ID"], base64.b64encode(b"v2").decode())]
        async with node.http.get(node.url + "/v1/snapshot") as answer:
            saved = await answer.read()
        assert saved[:2] == b"\x1f\x8b"
        assert await text(node, "DELETE", "/v1/config/service-defaults/web") == (200, "{}")
        assert (await text(node, "PUT", "/v1/snapshot", data=b"junk"))[0] == 400
        assert (await text(node, "PUT", "/v1/snapshot", data=saved[:-4]))[0] == 400
        assert (await text(node, "PUT", "/v1/snapshot", data=saved))[0] == 200
        assert node.backend.restored.startswith(b"LICTORS")
        assert not node.backend.restored_foreign
        assert (await text(node, "PUT", "/v1/snapshot?foreign=perhaps", data=saved))[0] == 400
        assert (await text(node, "PUT", "/v1/snapshot?foreign=true", data=saved))[0] == 200
        assert node.backend.restored_foreign


async def test_direct_catalog_registration(tmp_path: Path) -> None:
    body = {
        "Node": "ext", "Address": "10.0.0.9", "NodeMeta": {"rack": "r1"},
        "Service": {"Service": "legacy", "Port": 5000, "Tags": ["old"]},
        "Check": {"Name": "up", "Status": "passing", "ServiceID": "legacy"},
    }  # fmt: skip
    async with serving(tmp_path) as node:
        assert await node.put("/v1/catalog/register", body) == "true"
        row = (await node.get("/v1/catalog/service/legacy?node-meta=rack:r1&tag=old"))[0]
        assert (row["Node"], row["ServiceID"], row["ServicePort"]) == ("ext", "legacy", 5000)
        assert row["ServiceWeights"] == {"Passing": 1, "Warning": 1}
        assert await node.get("/v1/catalog/service/legacy?node-meta=rack:r2") == []
        assert await node.get('/v1/catalog/service/legacy?filter=ServicePort+==+5000+and+"old"+in+ServiceTags')
        assert set((await node.get("/v1/catalog/node/ext"))["Services"]) == {"legacy"}
        assert await node.get("/v1/catalog/node/none") is None
        assert (await node.get("/v1/catalog/services"))["legacy"] == ["old"]
        near = await node.get("/v1/catalog/nodes?near=n1")
        assert [one["Node"] for one in near] == ["n1", "ext"]
        assert [one["CheckID"] for one in await node.get("/v1/health/node/ext")] == ["up"]
        targets = await node.get("/v1/discovery/prometheus?service=legacy")
        assert targets[0]["targets"] == ["10.0.0.9:5000"]
        assert targets[0]["labels"]["__meta_consul_service"] == "legacy"
        assert await node.put("/v1/catalog/deregister", {"Node": "ext"}) == "true"
        assert await node.get("/v1/catalog/service/legacy") == []


async def test_agent_self_members_status(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await eventually(lambda: node.agent.sync.pending == 0)
        me = await node.get("/v1/agent/self")
        assert set(me["Config"]) >= {"Datacenter", "NodeName", "NodeID", "Server", "Version"}
        assert me["Member"] in await node.get("/v1/agent/members")
        assert me["Stats"]["consul"]["leader_addr"] == await node.get("/v1/status/leader")
        assert me["Stats"]["consul"]["acl"] == "disabled"
        assert await node.get("/v1/status/peers") == ["127.0.0.1:8300"]
        page = (await text(node, "GET", "/v1/agent/metrics?format=prometheus"))[1]
        assert "# HELP lictor_agent_services Services registered with this agent.\n# TYPE lictor_agent" in page
        assert page.count("# HELP ") == page.count("# TYPE ")
        assert 'lictor_api_requests_total{method="GET",path="/v1/agent/self",status="200"}' in page
        # Consul's own names, which are here for its dashboards, are not in the form that the linter asks for.
        page = "".join(re.findall(r"^(?:# [A-Z]+ )?lictor_.*\n", page, re.MULTILINE))
        promtool = shutil.which("promtool")
        if promtool is not None:
            checked = await asyncio.to_thread(
                subprocess.run, [promtool, "check", "metrics"], input=page.encode(), capture_output=True, check=False
            )
            assert (checked.returncode, checked.stdout + checked.stderr) == (0, b"")
        assert (await text(node, "GET", "/v1/agent/monitor?loglevel=loud"))[0] == 400


class Leaderless(LocalBackend):
    """A node that still knows the servers, but no leader."""

    def contact(self) -> Contact:
        return Contact(False, 9000)

    async def query(self, name: str, *args: Any, **options: Any) -> Any:
        if name == "catalog.datacenters":  # with it, an agent waits for an election
            raise NoLeader()
        return await super().query(name, *args, **options)

    async def operator(self, rpc_name: str, params: Mapping[str, Any] | None = None) -> Any:
        if rpc_name == "node.servers":
            return {
                "Servers": [{"Node": "s1", "Address": "10.0.0.1:8300"}, {"Node": "n1", "Address": "10.0.0.2:8300"}]
            }
        raise NoLeader()


async def test_members_without_a_leader_keep_their_roles_and_say_so(tmp_path: Path) -> None:
    async with serving(tmp_path, backend=Leaderless()) as node:
        (own,) = await node.get("/v1/agent/members")
        assert (own["Tags"]["role"], own["Port"]) == ("consul", 8300)
        assert "knows of no leader" in own["Tags"]["warning"]
        async with node.http.get(f"{node.url}/v1/agent/self") as response:
            assert response.headers["X-Lictor-Known-Leader"] == "false"
        assert [one["Name"] for one in await node.get("/v1/agent/members?wan=1")] == ["n1.dc1"]


async def test_wan_members_have_their_wan_address(tmp_path: Path) -> None:
    async with serving(tmp_path, backend=Leaderless()) as node:
        (lan,) = await node.get("/v1/agent/members")
        assert (await node.get("/v1/agent/members?wan=1"))[0]["Addr"] == lan["Addr"]
        node.agent.options.wan_address = "192.0.2.2"
        (wan,) = await node.get("/v1/agent/members?wan=1")
        assert (wan["Addr"], wan["Port"]) == ("192.0.2.2", 8300)
        assert await node.get("/v1/agent/members") == [lan]


async def test_maintenance_and_hash_blocking(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.put("/v1/agent/service/register", {"Name": "web", "Port": 80})
        assert (await text(node, "PUT", "/v1/agent/service/maintenance/web"))[0] == 400
        await node.put("/v1/agent/service/maintenance/web?enable=true&reason=tea")
        check = (await node.get("/v1/agent/checks"))["_service_maintenance:web"]
        assert (check["Status"], check["Notes"]) == ("critical", "tea")
        assert await node.get("/v1/health/service/web?passing=true") == []
        await node.put("/v1/agent/service/maintenance/web?enable=false")
        assert len(await node.get("/v1/health/service/web?passing=1")) == 1
        digest = (await node.get("/v1/agent/service/web"))["ContentHash"]
        parked = asyncio.create_task(node.get(f"/v1/agent/service/web?hash={digest}&wait=10s"))
        await asyncio.sleep(0)
        await node.put("/v1/agent/service/register", {"Name": "web", "Port": 81})
        assert (await parked)["Port"] == 81
        assert await text(node, "GET", "/v1/agent/service/nope") == (404, "unknown service ID: nope")


async def test_openapi_describes_every_route(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        document = await node.get("/v1/openapi.json")
        assert "put" in document["paths"]["/v1/agent/service/register"]
        assert all("{" not in path or ":" not in path for path in document["paths"])
        ids = [operation["operationId"] for path in document["paths"].values() for operation in path.values()]
        assert len(ids) == len(set(ids))
        raw = {"required": False, "content": {"application/octet-stream": {"schema": {}}}}
        for path in ("/v1/kv/{key}", "/v1/event/fire/{name}"):  # both take nothing as well
            assert document["paths"][path]["put"]["requestBody"] == raw


async def test_a_written_coordinate_is_shown(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        point = {"Vec": [0.5] * 8, "Error": 1.0, "Adjustment": 0.0, "Height": 0.1}
        assert await node.get("/v1/coordinate/node/n1") != [{"Node": "n1", "Segment": "", "Coord": point}]
        await node.put("/v1/coordinate/update", {"Node": "n1", "Coord": point})
        assert await node.get("/v1/coordinate/node/n1") == [{"Node": "n1", "Segment": "", "Coord": point}]
        await node.put("/v1/coordinate/update", {"Node": "none", "Coord": point}, status=400)


async def test_the_list_of_events_blocks_until_the_next_event(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.put("/v1/event/fire/first")
        async with node.http.get(node.url + "/v1/event/list") as answer:
            index = answer.headers["X-Consul-Index"]
        waiting = asyncio.create_task(node.get(f"/v1/event/list?index={index}&wait=60s"))
        await node.put("/v1/kv/other", 1)
        await node.put("/v1/event/fire/second")
        assert [event["Name"] for event in await waiting] == ["first", "second"]


async def test_a_retried_event_is_fired_once_although_its_time_differs(tmp_path: Path) -> None:
    async def fire(target: str) -> int:
        return (await text(node, "PUT", f"/v1/event/fire/{target}", headers={"X-Lictor-Request-Id": "one-event"}))[0]

    async def is_older() -> bool:
        return bool((await node.get("/v1/event/list?for-watch"))[0]["AgeSeconds"] > 0.002)

    async with serving(tmp_path) as node:
        assert await fire("deploy") == 200
        await eventually(is_older)
        assert await fire("deploy") == 200
        assert await fire("deploy?node=other") == 409
        assert len(await node.get("/v1/event/list")) == 1


async def test_reserved_keys_survive_deleting_all_keys(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.put("/v1/event/fire/deploy")
        await node.put("/v1/kv/a", 1)
        assert await node.get("/v1/kv/?keys") == ["a"]
        assert [row["Key"] for row in await node.get("/v1/kv/?recurse")] == ["a"]
        assert await text(node, "DELETE", "/v1/kv/?recurse") == (200, "true")
        assert await node.get("/v1/kv/?keys") == []
        (own,) = await node.get("/v1/kv/_lictor/?keys")
        assert (await text(node, "PUT", f"/v1/kv/{own}", data=b"x"))[0] == 403
        assert (await text(node, "DELETE", f"/v1/kv/{own}"))[0] == 403
        assert (await text(node, "DELETE", "/v1/kv/_lictor/?recurse"))[0] == 403
        txn = [{"KV": {"Verb": "delete-tree", "Key": ""}}]
        await node.put("/v1/kv/other", 1)
        await node.put("/v1/txn", txn)
        assert await node.get("/v1/kv/?keys") == []
        assert [event["Name"] for event in await node.get("/v1/event/list")] == ["deploy"]


async def test_a_generated_filter_can_name_hundreds_of_services(tmp_path: Path) -> None:
    def path(terms: list[str]) -> str:
        return "/v1/health/state/any?filter=" + "+or+".join(terms)

    async with serving(tmp_path) as node:
        await node.put("/v1/agent/service/register", WEB)
        names = [*(f"application-{number}" for number in range(1000)), "web"]
        (check,) = await node.get(path([f'ServiceName=="{name}"' for name in names]))
        assert check["ServiceID"] == "web-1"
        too_costly = {
            "regular expressions": ["Name+matches+a"] * 600,
            "a comparison of": [f"ServiceTags.{'9' * 6000}==a"],
        }
        for error, terms in too_costly.items():
            async with node.http.get(node.url + path(terms)) as response:
                assert response.status == 400
                assert error in await response.text()
