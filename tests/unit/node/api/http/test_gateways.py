"""Gateway status in the API: bound routes, errors, and the services behind each gateway."""

import asyncio
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from cli.main import main
from node.observability.diagnosis.findings import CAUSES, NOTHING, Reason
from node.observability.diagnosis.inquiry import IngressInquiry
from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.api.http_api import serving
from tests.support.promises import eventually

CERTIFICATES = [{"Kind": "inline-certificate", "Name": "site"}]
GATEWAY = {
    "Kind": "api-gateway",
    "Name": "edge",
    "Listeners": [
        {
            "Name": "web",
            "Port": 8443,
            "Hostname": "*.example",
            "TLS": {"Certificates": CERTIFICATES},
        },
        {"Name": "db", "Port": 5432, "Protocol": "tcp"},
    ],
}


def route(section: str, kind: str = "http-route", **more: Any) -> dict[str, Any]:
    parents = [{"Kind": "api-gateway", "Name": "edge", "SectionName": section}]
    services = (
        {"Rules": [{"Services": [{"Name": "shop"}]}]} if kind == "http-route" else {"Services": [{"Name": "pg"}]}
    )
    return {"Kind": kind, "Name": f"{kind}-{section}", "Parents": parents, **services, **more}


async def test_status_reports_bindings_and_errors(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        wrong = {**route("gone"), "Name": "gone"}
        orphan = {**route("web"), "Name": "orphan", "Parents": [{"Name": "nobody"}]}
        hosts = {**route("web"), "Name": "hosts", "Hostnames": ["a.other"]}
        protocol = {**route("db"), "Name": "protocol"}
        for entry in (GATEWAY, route("web"), route("db", "tcp-route"), wrong, orphan, hosts, protocol):
            await node.put("/v1/config", entry)

        async def reasons(kind: str, name: str) -> list[tuple[str, str]]:
            found = await node.get(f"/v1/config/{kind}/{name}")
            return [(one["Status"], one["Reason"]) for one in found["Status"]["Conditions"]]

        assert await reasons("http-route", "http-route-web") == [("True", "Bound")]
        assert await reasons("tcp-route", "tcp-route-db") == [("True", "Bound")]
        assert await reasons("http-route", "gone") == [("False", "ListenerNotFound")]
        assert await reasons("http-route", "orphan") == [("False", "GatewayNotFound")]
        assert await reasons("http-route", "hosts") == [("False", "NoMatchingListenerHostname")]
        assert await reasons("http-route", "protocol") == [("False", "UnsupportedProtocol")]
        assert await reasons("api-gateway", "edge") == [
            ("True", "Accepted"), ("False", "InvalidCertificateRef"), ("True", "ResolvedRefs")
        ]  # fmt: skip


async def test_the_services_behind_a_gateway_and_the_gateways_of_a_service(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        for entry in (GATEWAY, route("web"), route("db", "tcp-route")):
            await node.put("/v1/config", entry)
        await node.put("/v1/agent/service/register", {"Name": "edge", "Kind": "api-gateway", "Port": 8443})
        rows = await node.get("/v1/catalog/gateway-services/edge")
        assert [(row["Service"]["Name"], row["Port"], row.get("Hosts", [])) for row in rows] == [
            ("shop", 8443, ["*.example"]), ("pg", 5432, [])
        ]  # fmt: skip
        assert [row["Service"]["Service"] for row in await node.get("/v1/health/ingress/shop")] == ["edge"]
        assert await node.get("/v1/health/ingress/other") == []


@pytest.mark.slow
async def test_ingress_paths_to_a_service_are_reported_with_their_errors(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with serving(tmp_path) as node:

        async def why(*words: str) -> tuple[int, str]:
            code = await asyncio.to_thread(main, ["why", *words, "-http-addr", node.url])
            return code, " ".join(capsys.readouterr().out.split())

        await node.put("/v1/agent/service/register", {"Name": "shop", "Port": 80, "Connect": {"SidecarService": {}}})
        code, text = await why("shop")
        assert (code, "no gateway routes to it" in text) == (CAUSES["route"], True)
        gateway = {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "web", "Port": 8080}]}
        for entry in (gateway, {**route("web"), "Hostnames": ["shop.example"]}):
            await node.put("/v1/config", entry)
        code, text = await why("shop")
        assert "http://shop.example:8080/* - edge web http-route http-route-web no: not-registered" in text
        assert (code, "on its host: lictor gateway edge" in text) == (CAUSES["not-registered"], True)
        await node.put("/v1/agent/service/register", {"Name": "edge", "Kind": "api-gateway", "Port": 8080})
        resolver = {"Kind": "service-resolver", "Name": "shop", "Redirect": {"Service": "store"}}
        await node.put("/v1/config", resolver)
        assert "http-route http-route-web" in (await why("store"))[1], "a resolver leads there"


@pytest.mark.parametrize(
    ("filters", "entries"),
    [
        ({"RequestMirror": [{"BackendRef": {"Name": "next"}}]}, ()),
        ({"ForwardAuth": {"Service": "next"}}, ()),
        ({}, ({"Kind": "request-tests", "Name": "edge", "Until": "1h", "Mirrors": [{"Service": "next"}]},)),
    ],
)
async def test_why_advises_no_route_to_a_service_that_a_gateway_only_mirrors_to_or_consults(
    tmp_path: Path, filters: dict[str, Any], entries: tuple[dict[str, Any], ...]
) -> None:
    async with serving(tmp_path) as node:

        async def explanation() -> str:
            return json.dumps(await node.get("/v1/mesh/why?source=edge&destination=next"))

        await node.put("/v1/config", {"Kind": "service-defaults", "Name": "next", "Protocol": "http"})
        await node.put("/v1/config", GATEWAY)
        await node.put("/v1/agent/service/register", {"Name": "edge", "Kind": "api-gateway", "Port": 8443})
        proxy = {"DestinationServiceName": "edge", "DestinationServiceID": "edge"}
        await node.put(
            "/v1/agent/service/register", {"Name": "p", "Kind": "connect-proxy", "Port": 1, "Proxy": proxy}
        )
        await node.put("/v1/agent/service/register", {"Name": "next", "Port": 80})
        rules = [{"Filters": filters, "Services": [{"Name": "shop"}]}]
        await node.put("/v1/config", route("unattached", Rules=rules))
        assert "has no route to next" in await explanation()
        for entry in (route("web", Rules=rules), *entries):
            await node.put("/v1/config", entry)
        assert "has no route to next" not in await explanation()


@pytest.mark.slow
async def test_a_route_is_blocked_by_its_authentication_service(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def behind(_inquiry: IngressInquiry, _gateway: str, service: str) -> Any:
        reason = Reason("denied", "login denies edge") if service == "login" else Reason(NOTHING, "")
        return SimpleNamespace(gates=(), reason=reason)

    monkeypatch.setattr(IngressInquiry, "behind", behind)
    shop = {"Services": [{"Name": "shop"}]}
    admin = {"Matches": [{"Path": {"Match": "prefix", "Value": "/admin"}}], **shop}
    rules = [shop, {**admin, "Filters": {"ForwardAuth": {"Service": "login"}}}]
    gateway = {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "web", "Port": 8080}]}
    async with guarded(tmp_path) as node:
        for entry in (gateway, route("web", Rules=rules)):
            assert (await ask(node, "PUT", "/v1/config", ROOT, json=entry))[0] == 200
        public, protected = json.loads((await ask(node, "GET", "/v1/mesh/outside/shop", ROOT))[1])
        assert (public["Cause"], protected["Cause"]) == (NOTHING, "denied")
        assert protected["Text"] == "the authentication service login is failing: login denies edge"
        readable = [f'service "{name}" {{ policy = "read" }}' for name in ("edge", "shop")]
        token = await token_with(node.backend, "\n".join(readable))
        status, text, _ = await ask(node, "GET", "/v1/mesh/outside/shop", token)
        assert (status, len(json.loads(text)), "login" in text) == (200, 2, False)


async def test_a_token_sees_only_the_gateways_and_services_that_it_may_read(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        edge = {"Name": "edge", "Kind": "api-gateway", "Port": 8443}
        assert (await ask(node, "PUT", "/v1/agent/service/register", ROOT, json=edge))[0] == 200
        for entry in (GATEWAY, route("web"), route("db", "tcp-route")):
            assert (await ask(node, "PUT", "/v1/config", ROOT, json=entry))[0] == 200

        async def names(path: str, *readable: str) -> list[str]:
            rules = [f'service "{name}" {{ policy = "read" }}' for name in readable]
            token = await token_with(node.backend, 'node "n1" { policy = "read" }' + "\n".join(rules))
            status, text, _ = await ask(node, "GET", path, token)
            rows = json.loads(text) if status == 200 else []
            return [row["Service"].get("Service") or row["Service"]["Name"] for row in rows]

        assert await names("/v1/catalog/gateway-services/edge", "edge", "pg") == ["pg"]
        assert await names("/v1/catalog/gateway-services/edge", "shop", "pg") == []
        assert await names("/v1/health/ingress/shop", "edge", "shop") == ["edge"]
        assert await names("/v1/health/ingress/shop", "edge") == await names("/v1/health/ingress/shop", "shop") == []
        reader = await token_with(node.backend, 'service_prefix "" { policy = "read" intentions = "read" }')
        assert json.loads((await ask(node, "GET", "/v1/config/http-route", reader))[1]) == [], "it takes mesh:read"


async def test_gateways_need_read_on_their_name_and_other_entries_need_mesh_read(tmp_path: Path) -> None:
    files = {"Kind": "file-system-certificate", "Name": "site", "Certificate": "/a.pem", "PrivateKey": "/b.pem"}
    shown = {"Certificates": [{"Kind": "file-system-certificate", "Name": "site"}]}
    gateway = {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "web", "Port": 8443, "TLS": shown}]}
    older = {"Kind": "ingress-gateway", "Name": "edge", "Listeners": [{"Port": 1, "Services": [{"Name": "pg"}]}]}
    of_gateways, of_mesh = (gateway, older), (route("web"), route("db", "tcp-route"), files)
    async with guarded(tmp_path) as node:
        services = await token_with(node.backend, 'service_prefix "" { policy = "write" }')
        writer = await token_with(node.backend, 'mesh = "write"')
        reader = await token_with(node.backend, 'service "edge" { policy = "read" }')
        for entry in (*of_gateways, *of_mesh):
            path = f"/v1/config/{entry['Kind']}/{entry['Name']}"
            assert (await ask(node, "PUT", "/v1/config", services, json=entry))[0] == 403, path
            assert (await ask(node, "PUT", "/v1/config", writer, json=entry))[0] == 200, path
            may_read = {
                token: (await ask(node, "GET", path, token))[0] == 200 for token in (reader, services, writer)
            }
            named = entry in of_gateways
            assert may_read == {reader: named, services: named, writer: not named}, path
            assert (await ask(node, "DELETE", f"{path}x", services))[0] == 403, path
        status = json.loads((await ask(node, "GET", "/v1/config/api-gateway/edge", reader))[1])["Status"]
        reasons = [one["Reason"] for one in status["Conditions"]]
        assert reasons == ["Accepted", "ResolvedRefs"], "a certificate that is there, though it can't be read"


async def test_an_ingress_gateway_is_reported_as_in_consul(tmp_path: Path) -> None:
    listeners = [
        {"Port": 8080, "Protocol": "http", "Services": [{"Name": "*"}, {"Name": "shop", "Hosts": ["shop.example"]}]},
        {"Port": 5432, "Services": [{"Name": "pg"}]},
    ]
    async with serving(tmp_path) as node:
        await node.put("/v1/config", {"Kind": "ingress-gateway", "Name": "edge", "Listeners": listeners})
        await node.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
        sidecar = {"SidecarService": {"Port": 20000}}
        await node.put("/v1/agent/service/register", {"Name": "api", "Port": 8081, "Connect": sidecar})
        await node.put("/v1/agent/service/register", {"Name": "edge", "Kind": "ingress-gateway", "Port": 8080})
        rows = await node.get("/v1/catalog/gateway-services/edge")
        found = [(row["Service"]["Name"], row["Port"], row["Protocol"], row.get("Hosts", [])) for row in rows]
        assert found == [("api", 8080, "http", []), ("shop", 8080, "http", ["shop.example"]), ("pg", 5432, "tcp", [])]
        assert {row["GatewayKind"] for row in rows} == {"ingress-gateway"}
        for service in ("api", "shop", "pg"):
            assert [row["Service"]["Service"] for row in await node.get(f"/v1/health/ingress/{service}")] == ["edge"]
        assert await node.get("/v1/health/ingress/other") == []


EDGE = {"Name": "edge", "Kind": "api-gateway", "Port": 8443}


def beside(name: str, instance: str = "", **more: Any) -> dict[str, Any]:
    """Return what a gateway's process registers beside the gateway."""
    proxy = {"DestinationServiceName": name, "DestinationServiceID": instance or name}
    return {"Name": f"{name}-sidecar-proxy", "Kind": "connect-proxy", "Port": 21000, "Proxy": proxy, **more}


@pytest.mark.parametrize("kind", ["api-gateway", "ingress-gateway"])
async def test_a_gateway_needs_only_the_permission_for_its_own_name(tmp_path: Path, kind: str) -> None:
    async with guarded(tmp_path) as node:
        token = await token_with(node.backend, 'service "edge" { policy = "write" }')
        edge = {**EDGE, "ID": "edge-1", "Kind": kind}
        assert (await ask(node, "PUT", "/v1/agent/service/register", token, json=edge))[0] == 200
        path, headers = "/v1/agent/connect/proxy/edge-1-sidecar-proxy/stream", {"X-Consul-Token": token}
        for _ in range(2):  # the second replaces what the first has registered
            async with node.http.post(node.url + path, json=beside("edge", "edge-1"), headers=headers) as stream:
                assert stream.status == 200, await stream.text()
                assert json.loads(await stream.content.readline())["Leaf"]
                answer = "/v1/agent/connect/answer/edge-1-sidecar-proxy"
                assert (await ask(node, "PUT", answer, token))[0] == 200
            await eventually(lambda: not node.agent.streams._connected)
        gone = await ask(node, "PUT", "/v1/agent/service/deregister/edge-1-sidecar-proxy", token)
        assert gone[0] == 200


async def test_a_gateways_permission_grants_nothing_else(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        token = await token_with(node.backend, 'service "edge" { policy = "write" }')

        async def register(definition: dict[str, Any], secret: str = token) -> int:
            return (await ask(node, "PUT", "/v1/agent/service/register", secret, json=definition))[0]

        async def stream(id: str, definition: dict[str, Any]) -> int:
            return (await ask(node, "POST", f"/v1/agent/connect/proxy/{id}/stream", token, json=definition))[0]

        assert await stream("edge-sidecar-proxy", beside("edge")) == 403, "there is no gateway yet"
        assert await register({"Name": "edge", "Port": 8080}) == 200
        assert await stream("edge-sidecar-proxy", beside("edge")) == 403, "a service's sidecar takes both names"
        assert await register(EDGE) == 200
        assert await register({**EDGE, "Name": "other"}, ROOT) == 200
        for definition in (
            {"Name": "edge-sidecar-proxy", "Port": 1},
            beside("edge", ID="another"),
            beside("edge", "other"),
            beside("edge", Name="shop"),
            beside("shop"),
            beside("other"),
            {"Name": "shop", "Port": 1},
        ):
            assert await register(definition) == 403, definition
        assert await register({"Name": "shop", "ID": "edge-sidecar-proxy", "Port": 1}, ROOT) == 200
        assert await stream("edge-sidecar-proxy", beside("edge")) == 403, "the id is another service's"
        assert (await ask(node, "PUT", "/v1/agent/service/deregister/edge-sidecar-proxy", token))[0] != 200
        for method, path, body in (
            ("PUT", "/v1/kv/edge", {}),
            ("PUT", "/v1/config", GATEWAY),
            ("PUT", "/v1/config", route("web")),
            ("PUT", "/v1/catalog/register", {"Node": "n2", "Address": "10.0.0.2"}),
        ):
            assert (await ask(node, method, path, token, json=body))[0] == 403, path


async def test_a_gateway_runs_with_the_token_of_its_template(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        templates = [{"TemplateName": "builtin/api-gateway", "TemplateVariables": {"Name": "edge"}}]
        body = {"TemplatedPolicies": templates}
        secret = json.loads((await ask(node, "PUT", "/v1/acl/token", ROOT, json=body))[1])["SecretID"]
        assert (await ask(node, "PUT", "/v1/agent/service/register", secret, json=EDGE))[0] == 200
        path = f"{node.url}/v1/agent/connect/proxy/edge-sidecar-proxy/stream"
        async with node.http.post(path, json=beside("edge"), headers={"X-Consul-Token": secret}) as stream:
            assert stream.status == 200, await stream.text()
            assert json.loads(await stream.content.readline())["Leaf"]


async def test_external_services_resolve_to_the_gateways_that_list_them(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        outside = {"Node": "there", "Address": "db.example", "Service": {"Service": "db", "Port": 5432}}
        await node.put("/v1/catalog/register", outside)
        for name, port in (("egress", 8443), ("shop", 80)):
            kind = {"Kind": "terminating-gateway"} if name == "egress" else {}
            await node.put("/v1/agent/service/register", {"Name": name, "Port": port, **kind})
            proxy = {"DestinationServiceName": name, "DestinationServiceID": name}
            sidecar = {"Name": f"{name}-sidecar-proxy", "Kind": "connect-proxy", "Port": port + 1, "Proxy": proxy}
            await node.put("/v1/agent/service/register", sidecar)

        async def answering(service: str) -> list[str]:
            return [row["Service"]["ID"] for row in await node.get(f"/v1/health/connect/{service}")]

        assert await answering("db") == []
        services = [{"Name": "db", "CAFile": "/ca.pem", "SNI": "db.example"}]
        entry = {"Kind": "terminating-gateway", "Name": "egress", "Services": services}
        await node.put("/v1/config", entry)
        assert await answering("db") == ["egress-sidecar-proxy"]
        assert await node.get("/v1/catalog/gateway-services/egress") == [
            {
                "Gateway": {"Name": "egress"}, "Service": {"Name": "db"}, "GatewayKind": "terminating-gateway",
                "CAFile": "/ca.pem", "SNI": "db.example",
            }
        ]  # fmt: skip
        place = {"Addresses": ["*.example.com"], "Port": 443}
        await node.put("/v1/config", {"Kind": "service-defaults", "Name": "web", "Destination": place})
        http = {"Kind": "service-defaults", "Name": "api", "Protocol": "http", "Destination": place}
        status, said, _ = await ask(node, "PUT", "/v1/config", json=http)
        assert (status, "a wildcard host requires Protocol tcp" in said) == (400, True), said
        await node.put("/v1/agent/service/register", {"Name": "job"})  # without a port nobody can call it
        await node.put("/v1/config", {**entry, "Services": [{"name": "*"}]})
        found = await node.get("/v1/catalog/gateway-services/egress")
        assert [(row["Service"]["Name"], row["FromWildcard"]) for row in found] == [("db", True), ("web", True)]
        assert await answering("db") == await answering("web") == ["egress-sidecar-proxy"]
        assert await answering("shop") == ["shop-sidecar-proxy"], "it has a sidecar"
        assert await answering("nothing") == []
