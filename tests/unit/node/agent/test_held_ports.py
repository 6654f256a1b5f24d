"""An app may still call the upstream ports of its stopped sidecar, so no automatic port takes them."""

from pathlib import Path

import msgspec
import pytest

from node.processes.sidecar.ports import UPSTREAM, sidecar_ports, upstream_claim, warn_of_held_ports
from node.processes.sidecar.startup import Startup
from node.processes.sidecar.upstreams import parse_upstreams
from tests.support.api.http_api import Node, serving


async def run_and_stop(node: Node, name: str, port: int, *, has_finished: bool = False) -> None:
    await node.put("/v1/agent/service/register", {"Name": name})
    upstreams = [{"DestinationName": "orders", "LocalBindPort": port}]
    proxy = {"DestinationServiceName": name, "DestinationServiceID": name, "Upstreams": upstreams}
    sidecar = {"Kind": "connect-proxy", "Name": f"{name}-sidecar-proxy", "Port": 20000, "Proxy": proxy}
    await node.put("/v1/agent/service/register", sidecar)
    node.agent.local.services[f"{name}-sidecar-proxy"].has_finished = has_finished
    await node.put(f"/v1/agent/service/deregister/{name}-sidecar-proxy")


async def startup(node: Node, name: str) -> Startup:
    return msgspec.convert(await node.get(f"/v1/agent/connect/startup/{name}"), Startup)


async def first_choice(node: Node, name: str) -> int:
    choice = sidecar_ports(await startup(node, name), None, parse_upstreams("orders"))
    return next(choice.candidates(UPSTREAM, "orders", 21000))


async def test_ports_are_held_across_restarts_until_the_instance_is_deregistered(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await run_and_stop(node, "web", 21000)
        assert await first_choice(node, "hr") == 21001
    async with serving(tmp_path) as node:
        await node.put("/v1/agent/service/register", {"Name": "web"})
        assert await first_choice(node, "hr") == 21001
        assert await first_choice(node, "web") == 21000
        await node.put("/v1/agent/service/deregister/web")
        assert await first_choice(node, "hr") == 21000


async def test_a_finished_job_holds_no_port_but_gets_its_own_again(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await run_and_stop(node, "first", 21000, has_finished=True)
        await run_and_stop(node, "second", 21005, has_finished=True)
    async with serving(tmp_path) as node:
        assert await first_choice(node, "hr") == 21000
        assert await first_choice(node, "second") == 21005


async def test_an_instances_own_port_wins_over_anothers_hold(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await run_and_stop(node, "web", 21000)
        await run_and_stop(node, "hr", 21000)
        assert await first_choice(node, "web") == 21000
        assert await first_choice(node, "hr") == 21000


async def test_a_sidecar_service_does_not_get_a_held_port(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await run_and_stop(node, "web", 21000)
        await node.put("/v1/agent/service/register", {"Name": "db", "Port": 1, "Connect": {"SidecarService": {}}})
        assert node.agent.local.services["db-sidecar-proxy"].row.port > 21000


@pytest.mark.parametrize(
    ("name", "port", "is_warned"), [("hr", 9191, True), ("hr", 9192, False), ("web", 9191, False)]
)
async def test_a_fixed_port_may_take_a_held_one_with_a_warning(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], name: str, port: int, is_warned: bool
) -> None:
    async with serving(tmp_path) as node:
        await run_and_stop(node, "web", 9191)
        claim = upstream_claim({"DestinationName": "payroll", "LocalBindPort": port}, name, name)
        warn_of_held_ports(await startup(node, name), [claim])
    assert ("stopped sidecar" in capsys.readouterr().err) == is_warned
