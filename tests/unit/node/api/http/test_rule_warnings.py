"""The response to a write warns of a rule that will not do what it says."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from node.api.http.writes import rule_warnings
from raftstate.model.values.input_warnings import WARNING_HEADER
from tests.support.api.http_api import Node, serving

DENY = {"Action": "deny"}
KEYS = {"Remote": {"URI": "https://login.example/keys"}}


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    async with serving(tmp_path) as running:
        await running.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
        for service in "web", "api":
            await register(running, "far", {"Service": service, "ID": f"{service}-1"})
        yield running


async def register(node: Node, host: str, service: dict[str, Any], **fields: Any) -> None:
    await node.put("/v1/catalog/register", {"Node": host, "Address": "10.0.0.9", "Service": service, **fields})


async def warnings(node: Node, body: Any, path: str = "/v1/config") -> list[str]:
    async with node.http.put(node.url + path, json=body) as response:
        assert response.status == 200, await response.text()
        return response.headers.getall(WARNING_HEADER, [])


def entry(*sources: dict[str, Any], name: str = "api") -> dict[str, Any]:
    return {"Kind": "service-intentions", "Name": name, "Sources": list(sources)}


def on_header(name: str) -> dict[str, Any]:
    return {"Permissions": [DENY | {"HTTP": {"Header": [{"Name": name, "Present": True}]}}]}


async def test_a_file_does_not_resolve_an_instances_id_and_suggests_its_full_name(node: Node) -> None:
    (text,) = await warnings(node, entry({"Name": "web-1"} | DENY))
    assert text.endswith("write it as web:web-1")
    assert "SourceService" not in (await node.get("/v1/connect/intentions"))[0]
    (text,) = await warnings(node, entry({"Name": "web", "Action": "allow"}, name="api-1"))
    assert text.endswith("write it as api:api-1")
    batch = [{"Intention": {"SourceName": "web-1", "DestinationName": "*"} | DENY}]
    (text,) = await warnings(node, batch, "/v1/batch")
    assert text in await node.put("/v1/batch/warnings", batch)
    await register(node, "other", {"Service": "shop", "ID": "web-1"})
    (text,) = await warnings(node, entry({"Name": "web-1"} | DENY))
    assert text.endswith("write it as SERVICE:web-1")


@pytest.mark.parametrize(
    ("name", "end"),
    [
        ("WEB-1", "write it as web:web-1"),
        ("web-1-sidecar-proxy", "write it as web:web-1"),
        ("host:web:80", "write it as web:host:web:80"),
        ("job:web-1", "'job:web-1' matches no call now"),
        ("web:web1", "'web:web1' matches no call now"),
    ],
)
async def test_a_denial_that_nearly_names_an_instance_warns_among_many(node: Node, name: str, end: str) -> None:
    await register(node, "far", {"Service": "web", "ID": "host:web:80"})
    later = [{"Name": f"later-{number}"} | DENY for number in range(120)]
    (text,) = await warnings(node, entry(*later, {"Name": name} | DENY))
    assert text.endswith(end)


@pytest.mark.parametrize("limit", ["NAMES_MAX", "TIMEOUT_S"])
async def test_a_write_says_that_it_has_not_checked_its_denials(
    node: Node, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(rule_warnings, limit, 0)
    assert await warnings(node, entry({"Name": "web-1"} | DENY)) == [rule_warnings.UNCHECKED]


async def test_a_denial_or_revocation_for_an_instance_of_a_native_application_warns(node: Node) -> None:
    await register(node, "far", {"Service": "job", "ID": "job-1", "Connect": {"Native": True}})
    await register(node, "far", {"Service": "job", "ID": "job", "Connect": {"Native": True}})
    exact = "/v1/connect/intentions/exact?"
    for body, path in (
        (entry({"Name": "job:job-1"} | DENY), "/v1/config"),
        (DENY, f"{exact}source=job-1&destination=web"),
        (DENY, f"{exact}source=web&destination=job-1"),
    ):
        (text,) = await warnings(node, body, path)
        assert "job:job-1 is a native application" in text
    await register(node, "other", {"Service": "job", "ID": "job-1"})  # a revocation stops this one, so it is stored
    (text,) = await warnings(node, {"Kind": "instance", "Value": "job-1"}, "/v1/connect/revocations")
    assert "job:job-1 is a native application" in text
    assert await warnings(node, DENY, f"{exact}source=job&destination=web") == []
    for subject in {"Kind": "service", "Value": "job"}, {"Kind": "instance", "Value": "web-1"}:
        assert await warnings(node, subject, "/v1/connect/revocations") == []


async def test_names_that_mean_what_they_say_get_no_warning(node: Node) -> None:
    sources = [{"Name": name} | DENY for name in ("web", "web:web-1", "later", "*")]
    assert await warnings(node, entry(*sources, {"Name": "web-1", "Peer": "eu"} | DENY)) == []
    assert await warnings(node, entry({"Name": "web:later", "Action": "allow"})) == []
    assert await warnings(node, DENY, "/v1/connect/intentions/exact?source=web-1&destination=api-1") == []


@pytest.mark.parametrize(
    ("header", "warns"),
    [
        ("Via", True),
        ("x_envoy_internal", True),
        (":scheme", True),
        ("X-Forwarded-Client-Cert", False),
        ("X-A", False),
    ],
)
async def test_a_permission_on_a_proxys_own_header_warns_without_any_envoy(
    node: Node, header: str, warns: bool
) -> None:
    exact = "/v1/connect/intentions/exact?source=web&destination=api"
    for found in (
        await warnings(node, entry({"Name": "web"} | on_header(header))),
        await warnings(node, on_header(header), exact),
    ):
        assert [f"Permissions[0]: proxies add, change or remove {header!r}" in text for text in found] == [
            True
        ] * warns


async def test_a_claim_header_of_several_providers_warns(node: Node) -> None:
    forwarding = {"ClaimHeaders": [{"Name": "X-Role", "Path": ["role"]}]}
    for name, expected in ("one", []), ("two", [True]):
        await node.put(
            "/v1/config", {"Kind": "jwt-provider", "Name": name, "JSONWebKeySet": KEYS, "Forwarding": forwarding}
        )
        found = await warnings(node, entry({"Name": "web"} | on_header("x-role")))
        assert ["one and two all set 'x-role'" in text for text in found] == expected


@pytest.mark.parametrize(
    ("earlier", "warns"),
    [
        ({"PathRegex": "/api/v[0-9]+/admin"}, True),
        ({"PathRegex": r".*\.txt"}, True),
        ({"PathRegex": "/shop/.*|/api/x"}, True),
        ({"PathRegex": "/shop/.*"}, False),
        ({"PathPrefix": "/api/admin"}, False),
        ({"Header": [{"Name": "X-Forwarded-Client-Cert", "Present": True}]}, True),
    ],
)
async def test_a_route_that_a_request_may_get_past_warns(node: Node, earlier: dict[str, Any], warns: bool) -> None:
    routes = [
        {"Match": {"HTTP": earlier}, "Destination": {"Service": "web"}},
        {"Match": {"HTTP": {"PathPrefix": "/api/"}}, "Destination": {"PrefixRewrite": "/"}},
    ]
    found = await warnings(node, {"Kind": "service-router", "Name": "api", "Routes": routes})
    assert ["Routes[0]" in text for text in found] == [True] * warns


@pytest.mark.parametrize("destination", ["api", "api-1", "api:api-1", "*"])
@pytest.mark.parametrize("others", [0, 150])
async def test_a_denial_warns_while_the_destinations_agent_is_down(node: Node, destination: str, others: int) -> None:
    for number in range(2 if destination == "*" and others else others):
        check = {"CheckID": "serfHealth", "Name": "agent", "Status": "critical"}
        await register(node, f"dead-{number}", {"Service": "job"}, Check=check)
    path = f"/v1/connect/intentions/exact?source=web&destination={destination}"
    proxy = {"DestinationServiceName": "api", "DestinationServiceID": "api-1"}
    sidecar = {"Kind": "connect-proxy", "Service": "api-sidecar-proxy", "Port": 20000, "Proxy": proxy}
    for status, expected in ("passing", []), ("critical", [True]):
        await register(node, "far", sidecar, Check={"CheckID": "serfHealth", "Name": "agent", "Status": status})
        assert ["the agent is down on far" in text for text in await warnings(node, DENY, path)] == expected
    assert await warnings(node, {"Action": "allow"}, path) == []
    assert await warnings(node, DENY, "/v1/connect/intentions/exact?source=api&destination=web") == []


async def test_permissions_for_every_destination_warn_of_each_tcp_service(node: Node) -> None:
    permissions = {"Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]}
    for_all = entry({"Name": "web"} | permissions, name="*")
    await node.put("/v1/config", {"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
    assert not await warnings(node, for_all)
    await node.put("/v1/config", {"Kind": "service-defaults", "Name": "db", "Protocol": "tcp"})
    proxy = {"DestinationServiceName": "cache", "Config": {"protocol": "tcp"}}
    await register(node, "far", {"Service": "in-front", "Kind": "connect-proxy", "Port": 21000, "Proxy": proxy})
    single = [{"Intention": {"SourceName": "job", "DestinationName": "*"} | permissions}]
    for texts in await warnings(node, for_all), await warnings(node, single, "/v1/batch"):
        assert [text.split("also apply to ")[1].split(",")[0] for text in texts] == ["cache", "db"]
    assert not await warnings(node, entry({"Name": "web"} | permissions))
    assert not await warnings(node, entry({"Name": "web", "Action": "allow"}, name="*"))
