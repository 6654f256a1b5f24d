"""Each kind of sidecar, with an application that starts after it."""

import asyncio
import socket
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from cli.api.client import Api
from node.processes.sidecar.plan import SidecarPlan
from node.processes.sidecar.ready_line import READY
from node.processes.sidecar.run import Runner
from node.processes.sidecar.upstreams import parse_upstreams
from tests.support.envoy.sidecars import need_envoy
from tests.support.nodes.dev_agent import LICTOR, dev_agent, running
from tests.support.nodes.small_mesh import small_mesh
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until
from tests.support.sidecars.reserved_plan import with_reserved_ports

LATE_APP = """
import os, socket, sys, time
while not os.path.exists(sys.argv[1]):
    time.sleep(0.05)
with socket.create_server(("127.0.0.1", int(sys.argv[2]))):
    time.sleep(3600)
"""


async def test_a_starting_instance_makes_calls_but_gets_none(tmp_path: Path) -> None:
    async with small_mesh(tmp_path) as mesh:
        await mesh.run("intentions", "create", "shop", "shop")
        with socket.socket() as app:
            app.bind(("127.0.0.1", 0))
            port = app.getsockname()[1]
            await mesh.register("shop", port, ID="shop-2")
            plan = SidecarPlan("shop", "shop-2", port, upstreams=parse_upstreams("shop"), drain_s=0)
            runner = Runner(with_reserved_ports(plan), Api(mesh.node.url))
            mesh.proxies["late"] = runner, asyncio.ensure_future(runner.run())
            try:
                await asyncio.wait_for(runner.configured.wait(), PATIENCE_S)
                await mesh.problem(f"shop-2 on n1 gets no calls yet: .* listen on port {port}")
                _, output = await mesh.lictor("why", "web", "shop")
                assert (
                    f"shop-2 on n1: it is held back: waiting for the application to listen on port {port}" in output
                )
                _, output = await mesh.lictor("why", "shop", "web")
                assert "held back" not in output, "its own calls do not wait"
                for caller in ("late", "web", "edge") * 10:
                    assert await mesh.get(via=caller) == 200
                assert not runner.sidecar.report().mesh_connections
                app.listen()
                await mesh.healthy()
                assert len(await mesh.node.get("/v1/health/connect/shop?passing")) == 2
            finally:
                await mesh.stop("late")


@pytest.mark.slow
async def test_an_upstream_whose_apps_have_never_listened_is_a_warning(tmp_path: Path) -> None:
    async with small_mesh(tmp_path) as mesh:
        with socket.socket() as app:
            app.bind(("127.0.0.1", 0))
            port = app.getsockname()[1]
            await mesh.run("intentions", "create", "db", "db")
            await mesh.register("db", port, ID="db-1")
            plan = SidecarPlan("db", "db-1", port, upstreams=parse_upstreams("db"), drain_s=0)
            runner = Runner(with_reserved_ports(plan), Api(mesh.node.url))
            mesh.proxies["late"] = runner, asyncio.ensure_future(runner.run())
            try:
                await mesh.problem("no application of db has listened yet: db-1 on n1")
                app.listen()
                await mesh.healthy()
            finally:
                await mesh.stop("late")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["envoy", "shared", "workers", pytest.param("transparent", marks=pytest.mark.root)])
def test_a_new_cluster_waits_for_the_app(tmp_path: Path, kind: str) -> None:
    if kind == "envoy":
        need_envoy()
    app_port, port = free_ports(2)
    go = tmp_path / "go"
    log = tmp_path / "sidecar.out"
    app = (sys.executable, "-c", LATE_APP, str(go), str(app_port))
    flags = {
        "envoy": ("envoy", "-sidecar-for", "web"),
        "shared": ("-all",),
        "workers": ("-sidecar-for", "web", "-workers", "2"),
        "transparent": ("-sidecar-for", "web", "-transparent", "--", *app),
    }[kind]
    with dev_agent(tmp_path) as agent, ExitStack() as stack:
        api = Api(agent)
        service = {"Name": "web", "Port": app_port, "Connect": {"SidecarService": {"Port": port}}}
        api.put("/v1/agent/service/register", service)
        stack.enter_context(running("env", f"LICTOR_HTTP_ADDR={agent}", *LICTOR, "connect", *flags, log=log))
        if kind != "transparent":
            stack.enter_context(running(*app, log=tmp_path / "app.out"))
        wait_until(lambda: READY in log.read_text(), explain=log.read_text)

        def failures() -> list[str]:
            return [check["Output"] for check in api.get("/v1/health/state/critical").json()]

        waiting = [f"waiting for the application to listen on port {app_port} of 127.0.0.1 (LocalServiceAddress)"]
        wait_until(lambda: failures() == waiting, explain=failures)
        go.touch()
        wait_until(lambda: api.get("/v1/health/connect/web", {"passing": "1"}).json(), explain=failures)
