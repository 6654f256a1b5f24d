"""What a sidecar receives from config entries: the plan, each target's instances, and its service defaults."""

import json
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import aiohttp
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import to_builtins

from node.agent.proxy_config.plan_instances import DEPARTED_SERVICES_MAX, DEREGISTERED_MAX, Departures
from node.backend.selection.proxy_settings import endpoints_of, upstream_config, upstream_protocol
from proxy.control.former_instances import FormerInstances
from proxy.control.stream import UpdateStream
from raftstate.entries import compile_plan
from raftstate.model.proxy.plan import Target
from raftstate.model.proxy.protocol import default_protocol
from raftstate.model.proxy.settings import sidecar_config
from raftstate.model.proxy.sidecar import FORMER_ENDPOINTS_MAX, Endpoint, SidecarUpstream, by_key
from raftstate.model.rows.catalog import CRITICAL, WARNING, Check, InstanceHealth, Node, ServiceInstance, ServiceProxy
from raftstate.state import commands as c
from tests.support.api.http_api import serving
from tests.support.api.sidecar_stream import CLIENT_SIDECAR, SERVER_SIDECAR, open_stream
from tests.support.promises import eventually

Moment = tuple[frozenset[int], frozenset[int], bool]
"""Instances that are wanted, those registered, and whether the agent has restarted."""
SUBSETS = {v: {"Filter": f"Service.Meta.version == {v}"} for v in ("v1", "v2")}


async def test_entries_reach_the_stream_with_the_instances_of_each_target(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        meta = {"Meta": {"version": "v1"}, "Weights": {"Passing": 7, "Warning": 1}}
        await node.put(
            "/v1/agent/service/register", {"Name": "echo-server", "ID": "echo-server-1", "Port": 8080, **meta}
        )
        await node.put("/v1/agent/service/register", {"Name": "echo-client", "ID": "echo-client-1"})
        named = json.loads(json.dumps(CLIENT_SIDECAR))
        named["Proxy"]["Upstreams"] = [{"DestinationName": "echo-server", "LocalBindPort": 21000}]
        server = await open_stream(node, "echo-server-1-sidecar-proxy", SERVER_SIDECAR)
        client = await open_stream(node, "echo-client-1-sidecar-proxy", named)

        def upstream(known: dict[str, Any]) -> dict[str, Any]:
            found: dict[str, Any] = (known.get("Upstreams") or [{}])[0]
            return found

        await client.until(lambda known: len(upstream(known).get("Endpoints", ())) == 1)
        await node.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
        await client.until(lambda known: upstream(known)["Protocol"] == "http")
        await server.until(lambda known: known.get("Self", {}).get("Protocol") == "http")
        resolver = {"Kind": "service-resolver", "Name": "echo-server", "Subsets": SUBSETS, "DefaultSubset": "v1"}
        await node.put("/v1/config", resolver)
        await client.until(lambda known: upstream(known).get("Plan") is not None)
        await client.until(lambda known: "v1.echo-server.default.default.dc1" in upstream(known)["Targets"])
        (endpoint,) = upstream(client.known)["Targets"]["v1.echo-server.default.default.dc1"]
        assert (endpoint["ServiceID"], endpoint["Meta"], endpoint["Weight"]) == (
            "echo-server-1", {"version": "v1"}, 7,
        )  # fmt: skip
        assert upstream(client.known)["Endpoints"] == []
        await node.put("/v1/config", {**resolver, "DefaultSubset": "v2"})
        await client.until(lambda known: upstream(known)["Targets"] == {"v2.echo-server.default.default.dc1": []})
        await node.put("/v1/config", {"Kind": "service-resolver", "Name": "echo-server", "ConnectTimeout": "2s"})
        await client.until(lambda known: [*upstream(known)["Targets"]] == ["echo-server.default.default.dc1"])
        limits = {"MaxConnections": 3, "MaxPendingRequests": 0}
        defaults = {"Defaults": {"Limits": limits}, "Overrides": [{"Name": "echo-server", "ConnectTimeoutMs": 250}]}
        await node.put("/v1/config", {"Kind": "service-defaults", "Name": "echo-client", "UpstreamConfig": defaults})
        wanted = {"connect_timeout_ms": 250, "limits": {"max_connections": 3, "max_pending_requests": 0}}
        await client.until(lambda known: upstream(known)["Config"] == wanted)
        async with node.http.delete(node.url + "/v1/config/service-resolver/echo-server") as answer:
            assert answer.status == 200
        await client.until(lambda known: upstream(known).get("Plan") is None)
        assert len(upstream(client.known)["Endpoints"]) == 1
        server.response.close()
        client.response.close()


def test_a_target_has_the_instances_that_match_its_filter() -> None:
    def row(number: int, version: str, status: str) -> InstanceHealth:
        proxy = ServiceProxy(destination_service_name="web", destination_service_id=f"web-{number}")
        service = ServiceInstance(
            "n", f"p-{number}", "web-proxy", port=number, meta={"version": version}, proxy=proxy
        )
        return InstanceHealth(Node("n", "10.0.0.1"), service, (Check("n", "c", status=status),))

    rows = [row(1, "v1", "passing"), row(2, "v2", WARNING), row(3, "v2", CRITICAL)]
    second = Target("v2.web", "web", "v2", "Service.Meta.version == v2")
    assert [(one.service_id, one.healthy) for one in endpoints_of(rows, second)] == [
        ("web-2", True), ("web-3", False),
    ]  # fmt: skip
    strict = Target("v2.web", "web", "v2", "Service.Meta.version == v2", only_passing=True)
    assert [one.healthy for one in endpoints_of(rows, strict)] == [False, False]
    assert len(endpoints_of(rows)) == 3


def test_settings_are_case_insensitive() -> None:
    everyone = {"Config": {"Protocol": "http", "Local_Request_Timeout_Ms": 1}}
    assert default_protocol(None, everyone) == "http"
    assert sidecar_config({}, None, everyone) == {"protocol": "http", "local_request_timeout_ms": 1}


def test_configuration_of_the_registration_takes_precedence() -> None:
    everyone = {"Config": {"protocol": "grpc", "local_request_timeout_ms": 1}}
    assert sidecar_config({}, {"LocalRequestTimeoutMs": 2}, everyone)["local_request_timeout_ms"] == 2
    assert sidecar_config({"local_request_timeout_ms": 3}, {"LocalRequestTimeoutMs": 2}, None) == {
        "local_request_timeout_ms": 3
    }
    defaults = {
        "UpstreamConfig": {
            "Defaults": {"Protocol": "http", "Limits": {"MaxConnections": 1, "MaxPendingRequests": 2}},
            "Overrides": [{"Name": "b", "Limits": {"MaxConnections": 5}, "PassiveHealthCheck": {"MaxFailures": 4}}],
        }
    }
    assert upstream_config({"limits": {"max_pending_requests": 9}}, "b", defaults) == {
        "protocol": "http", "limits": {"max_connections": 5, "max_pending_requests": 9},
        "passive_health_check": {"max_failures": 4},
    }  # fmt: skip
    assert upstream_config({"protocol": "tcp"}, "c", defaults)["protocol"] == "tcp"


def test_upstream_configuration_is_parsed_as_leniently_as_in_consul() -> None:
    """HCL makes a list of one of a block, and Nomad sends it so."""
    wanted = {"limits": {"max_connections": 1}, "passive_health_check": {"interval": "30", "max_failures": 2}}
    for said in (
        {"limits": [{"max_connections": 1}], "passive_health_check": [{"interval": "30", "max_failures": 2}]},
        {"Limits": {"Max_Connections": "1"}, "PASSIVE_health_check": {"interval": "30", "max_failures": "2"}},
    ):
        assert upstream_config(said, "b", None) == wanted


def test_a_plan_that_routes_by_request_determines_the_protocol() -> None:
    entries: dict[tuple[str, str], dict[str, Any]] = {("service-defaults", "b"): {"Protocol": "http"}}
    plain = compile_plan("b", lambda *key: entries.get(key), "dc1")
    assert upstream_protocol({}, "", plain) == "http"
    assert upstream_protocol({"protocol": "tcp"}, "grpc", plain) == "tcp"
    assert upstream_protocol({}, "grpc", plain) == "grpc"
    entries["service-router", "b"] = {"Routes": []}
    routed = compile_plan("b", lambda *key: entries.get(key), "dc1")
    assert upstream_protocol({"protocol": "tcp"}, "tcp", routed) == "http"


def test_instances_no_longer_routed_to_are_followed_until_they_are_deregistered() -> None:
    def at(service: str, port: int) -> Endpoint:
        return Endpoint("n", "10.0.0.1", port, service, f"{service}-{port}")

    web1, web2, api = at("web", 1), at("web", 2), at("api", 3)
    departures = Departures()
    departures.update(by_key([web1, web2]), {"web": by_key([web1, web2])})
    departures.update(by_key([api]), {"web": by_key([web1, web2]), "api": by_key([api])})
    assert (departures.services, departures.deregistered) == ({"web"}, ())
    departures.update(by_key([api]), {"api": by_key([api])})
    assert (departures.services, departures.deregistered) == ({"web"}, ()), "nothing is known of it, so it stays"
    departures.update(by_key([api]), {"web": by_key([web2]), "api": by_key([api])})
    assert (departures.services, departures.deregistered) == ({"web"}, (web1,))
    departures.update(by_key([api, web2]), {"web": by_key([web2]), "api": by_key([api])})
    assert departures.services == set(), "it is led to again"
    departures.update(by_key([api]), {"web": by_key([]), "api": by_key([api])})
    assert departures.deregistered == (web1, web2)
    departures.update(by_key([web1]), {"web": by_key([web1])})
    assert departures.deregistered == (web2,), "it is back"
    for port in range(1000, 1600):
        departures.update(by_key([at("web", port)]), {"web": by_key([at("web", port)])})
    departures.update(by_key([]), {"web": by_key([])})
    assert len(departures.deregistered) == DEREGISTERED_MAX


async def test_the_sidecar_learns_that_a_former_target_is_deregistered(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        service = {"Name": "echo-server", "ID": "echo-server-1", "Port": 8080}
        await node.put("/v1/agent/service/register", service)
        await node.put("/v1/agent/service/register", {"Name": "echo-client", "ID": "echo-client-1"})
        named = json.loads(json.dumps(CLIENT_SIDECAR))
        named["Proxy"]["Upstreams"] = [{"DestinationName": "echo-server", "LocalBindPort": 21000}]
        server = await open_stream(node, "echo-server-1-sidecar-proxy", SERVER_SIDECAR)
        client = await open_stream(node, "echo-client-1-sidecar-proxy", named)

        def upstream(known: dict[str, Any]) -> dict[str, Any]:
            found: dict[str, Any] = (known.get("Upstreams") or [{}])[0]
            return found

        await client.until(lambda known: len(upstream(known).get("Endpoints", ())) == 1)
        redirect = {"Kind": "service-resolver", "Name": "echo-server", "Redirect": {"Service": "other"}}
        await node.put("/v1/config", redirect)
        await client.until(lambda known: upstream(known)["Targets"] == {"other.default.default.dc1": []})
        assert upstream(client.known)["Deregistered"] == []
        await node.put("/v1/agent/service/deregister/echo-server-1-sidecar-proxy")
        await client.until(lambda known: len(upstream(known)["Deregistered"]) == 1)
        assert upstream(client.known)["Deregistered"][0]["ServiceID"] == "echo-server-1"
        server.response.close()
        client.response.close()


async def test_a_restarted_agent_learns_former_targets_from_the_sidecar(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        for number in (1, 2):
            service = {"Name": "echo-server", "ID": f"echo-server-{number}", "Port": 8080 + number}
            await node.put("/v1/agent/service/register", service)
        await node.put("/v1/agent/service/register", {"Name": "echo-client", "ID": "echo-client-1"})
        named = json.loads(json.dumps(CLIENT_SIDECAR))
        named["Proxy"]["Upstreams"] = [{"DestinationName": "echo-server", "LocalBindPort": 21000}]
        await node.put(
            "/v1/config", {"Kind": "service-resolver", "Name": "echo-server", "Redirect": {"Service": "o"}}
        )
        server = await open_stream(node, "echo-server-1-sidecar-proxy", SERVER_SIDECAR)
        client = await open_stream(node, "echo-client-1-sidecar-proxy", named)
        await client.until(lambda known: "Upstreams" in known)

        def deregistered(known: dict[str, Any]) -> list[str]:
            return [one["ServiceID"] for one in known["Upstreams"][0]["Deregistered"]]

        (row,) = await node.get("/v1/health/connect/echo-server")
        there = Endpoint("n", "127.0.0.1", row["Service"]["Port"], "echo-server", "echo-server-1")
        gone = Endpoint("n", "127.0.0.1", 20999, "echo-server", "echo-server-2")
        left = {"Left": {"echo-server": to_builtins([there, gone]), "no-such-upstream": to_builtins([gone])}}
        answer, pid = "/v1/agent/connect/answer/echo-client-1-sidecar-proxy", {"X-Lictor-Pid": "4711"}
        async with node.http.put(node.url + answer, json=left, headers=pid) as response:
            assert response.status == 200
        await client.until(lambda known: deregistered(known) == ["echo-server-2"])
        await node.put("/v1/agent/service/deregister/echo-server-1-sidecar-proxy")
        await client.until(lambda known: deregistered(known) == ["echo-server-2", "echo-server-1"])
        async with node.http.put(node.url + answer, json={"Left": {"x": [{"Port": "y"}]}}, headers=pid) as response:
            assert response.status == 400
            assert "Left" in await response.text()
        server.response.close()
        client.response.close()


async def test_a_sidecar_that_supports_deltas_gets_only_deltas(tmp_path: Path) -> None:
    def instance(number: int, port: int) -> c.RegisterService:
        proxy = ServiceProxy("echo-server", f"echo-server-{number}")
        row = ServiceInstance("elsewhere", f"proxy-{number}", "proxy", kind="connect-proxy", port=port, proxy=proxy)
        return c.RegisterService(row)

    async with serving(tmp_path) as node:
        await node.backend.apply(c.RegisterNode(Node("elsewhere", "10.0.0.2")))
        for number in range(20):
            await node.backend.apply(instance(number, 1000 + number))
        await node.put("/v1/agent/service/register", {"Name": "echo-client", "ID": "echo-client-1"})
        named = json.loads(json.dumps(CLIENT_SIDECAR))
        named["Proxy"]["Upstreams"] = [{"DestinationName": "echo-server", "LocalBindPort": 21000}]
        url = f"{node.url}/v1/agent/connect/proxy/echo-client-1-sidecar-proxy/stream"
        seen: dict[bool, list[list[int]]] = {}
        for takes in (False, True):
            sidecar = UpdateStream(Mock(), "", {}, Mock(), Mock(), log=print, on_applied=lambda: None)
            ports: list[list[int]] = []
            sizes = []

            async def until(wanted: int, response: aiohttp.ClientResponse) -> None:
                while not ports or len(ports[-1]) != wanted:  # noqa: B023 - it ends within this turn
                    line = await response.content.readline()
                    update = sidecar.read(line)  # noqa: B023
                    if update.upstreams is not None:
                        ports.append([one.port for one in update.upstreams[0].endpoints])  # noqa: B023
                        sizes.append(len(line))  # noqa: B023

            headers = {"X-Lictor-Changes": "1"} if takes else {}
            async with node.http.post(url, json=named, headers=headers) as response:
                await until(20, response)
                await node.backend.apply(instance(20, 999))
                await until(21, response)
                await node.backend.apply(c.DeregisterService("elsewhere", "proxy-20"))
                await until(20, response)
            seen[takes] = ports
            assert (sizes[-1] < sizes[0] / 5) == takes
            await eventually(lambda: not len(node.agent.streams))
        assert seen[True] == seen[False]


def test_an_instance_can_depart_with_its_default_port_and_a_named_one() -> None:
    departures, default = Departures(), Endpoint("n", "10.0.0.1", 1, "api", "api-1")
    named = Endpoint("n", "10.0.0.1", 1, "api", "api-1", port_name="admin")
    departures.update(by_key([named, default]), {"api": by_key([default])})
    departures.update({}, {"api": {}})
    assert departures.deregistered == (default, named)


def test_the_former_targets_that_a_sidecar_may_name_are_limited() -> None:
    departures = Departures()
    led_to = Endpoint("n", "10.0.0.1", 1, "web", "web-1")
    departures.update(by_key([led_to]), {"web": by_key([led_to])})
    services = [Endpoint("n", "10.0.0.1", 2, f"s{n}", f"s{n}") for n in range(DEPARTED_SERVICES_MAX + 5)]
    departures.add_former_endpoints([led_to, *services])
    assert len(departures.services) == DEPARTED_SERVICES_MAX
    assert "web" not in departures.services, "it is led to"
    departures.add_former_endpoints(Endpoint("n", "10.0.0.1", n, "s1", "s1") for n in range(2 * FORMER_ENDPOINTS_MAX))
    departures.update(by_key([led_to]), {"s1": by_key([])})
    assert len(departures.deregistered) == DEREGISTERED_MAX


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(
    st.lists(
        st.tuples(st.frozensets(st.integers(0, 4)), st.frozensets(st.integers(0, 4)), st.booleans()), max_size=12
    )
)
def test_a_deregistration_during_a_restart_of_the_agent_is_noticed(
    history: list[tuple[frozenset[int], frozenset[int], bool]],
) -> None:
    """Whatever is led to and registered, and whenever the agent starts anew: each instance that was led to and is
    deregistered is told, at once."""
    everyone = [Endpoint("n", "10.0.0.1", n, "web", f"web-{n}") for n in range(5)]
    departures, left = Departures(), FormerInstances()
    alive: set[int] = set()
    """To these a call may be under way: they were led to, and nobody has said since that they are gone."""
    for wanted, there, restarts in history:
        led_to = wanted & there
        if restarts:
            departures = Departures()
        for reminded in (False, True):  # the first line of a stream; then what follows the sidecar's answer
            if reminded:
                departures.add_former_endpoints(left.by_upstream().get("web", ()))
            departures.update(by_key(everyone[n] for n in led_to), {"web": by_key(everyone[n] for n in there)})
            endpoints = tuple(everyone[n] for n in led_to)
            spec = SidecarUpstream("web", "web", "", 0, endpoints=endpoints, deregistered=departures.deregistered)
            left.update([spec])
            told = {one.port for one in departures.deregistered}
            assert not told & there
            alive = (alive | led_to) - told
        assert alive <= there
