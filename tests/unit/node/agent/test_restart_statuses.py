"""An agent loads its files at each start. That changes no check's status, and ends no sidecar's grace period."""

import asyncio
import socket
import sys
import threading
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from node.agent import store
from node.agent.agent import LocalAgent
from node.agent.catalog_rows import node_and_services
from node.host.files import write_private_together
from node.processes.startup.configured import ConfiguredAgent
from raftstate.model.rows.catalog import Check
from raftstate.state.commands import CatalogRegister, DeregisterNode
from tests.support.api.http_api import SigningBackend, TestCa, options, serving
from tests.support.api.sidecar_stream import open_stream
from tests.support.consul.agent_files import agent_of
from tests.support.promises import PATIENCE_S, eventually

ENDLESS = {"id": "probe", "args": [sys.executable, "-c", "import time; time.sleep(600)"], "interval": "10m"}
WEB = {"name": "web", "port": 80, "check": ENDLESS | {"timeout": "10m"}, "connect": {"sidecar_service": {}}}
FILES = agent_of({"service": WEB, "enable_local_script_checks": True}, dev=True)
SIDECAR = "web-sidecar-proxy"
STREAM_CHECK = f"service:{SIDECAR}"
PROXY = {"DestinationServiceName": "web", "DestinationServiceID": "web"}
REGISTRATION = {"Name": SIDECAR, "Kind": "connect-proxy", "Port": 21000, "Proxy": PROXY}


async def listed(backend):
    checks = (await backend.query("health.node", {"node": "n1"})).decode(list[Check])
    return {check.check_id: check.status for check in checks if check.service_id}


@asynccontextmanager
async def restarted(directory, backend, files=FILES, **changes):
    agent = LocalAgent(backend, options(directory, enable_script_checks=True, **changes), None, membership=None)
    configured = ConfiguredAgent(agent, None)
    await agent.start(lambda: configured.apply(files))
    try:
        yield agent
    finally:
        await configured.close()
        await agent.stop()


@pytest.mark.parametrize("sidecar_status", ["passing", "critical"])
async def test_checks_keep_their_statuses(tmp_path, monkeypatch, sidecar_status):
    backend = SigningBackend(TestCa())
    await backend.use_root()
    before = {"probe": "passing", STREAM_CHECK: sidecar_status, f"{STREAM_CHECK}:alias": "passing"}
    async with serving(tmp_path, backend=backend) as node:
        configured = ConfiguredAgent(node.agent, None)
        await configured.apply(FILES)
        node.agent.local.set_result("probe", "passing", "", 0.0)
        stream = await open_stream(node, SIDECAR, REGISTRATION)
        await stream.until(lambda known: known.get("Leaf"))
        if sidecar_status == "critical":
            stream.response.close()
        await eventually(lambda: listed(backend), equals=before)
        await configured.close()

    writes = Mock(wraps=backend.apply)
    monkeypatch.setattr(backend, "apply", writes)
    async with restarted(tmp_path, backend, sidecar_grace_s=600) as agent:
        assert agent.streams.health.in_grace(SIDECAR)
        await eventually(lambda: agent.local.checks["probe"].row.status, equals="passing")
        await eventually(lambda: agent.sync.pending, equals=0)
        assert await listed(backend) == before
    written = [check for call in writes.call_args_list for check in getattr(call.args[0], "checks", ())]
    assert [check for check in written if check.status != before.get(check.check_id, check.status)] == []

    async with restarted(tmp_path, backend, sidecar_grace_s=1):
        await eventually(lambda: listed(backend), equals=before | {STREAM_CHECK: "critical"})
    await backend.close()


async def run_sidecar_once(directory, backend, files, registration=REGISTRATION):
    await backend.use_root()
    async with serving(directory, backend=backend) as node:
        configured = ConfiguredAgent(node.agent, None)
        await configured.apply(files)
        stream = await open_stream(node, SIDECAR, registration)
        await stream.until(lambda known: known.get("Leaf"))
        stream.response.close()
        await eventually(lambda: node.agent.local.checks[STREAM_CHECK].row.status, equals="critical")
        await eventually(lambda: node.agent.sync.pending, equals=0)
        await configured.close()


async def test_after_a_leave_a_sidecar_is_critical_until_it_reconnects(tmp_path, monkeypatch):
    backend = SigningBackend(TestCa())
    await run_sidecar_once(tmp_path, backend, FILES)
    await backend.apply(DeregisterNode("n1"))
    writes = Mock(wraps=backend.apply)
    monkeypatch.setattr(backend, "apply", writes)
    async with restarted(tmp_path, backend, sidecar_grace_s=600) as agent:

        async def status():
            return (await listed(backend)).get(STREAM_CHECK)

        await eventually(status)
        written = [check for call in writes.call_args_list for check in getattr(call.args[0], "checks", ())]
        assert {check.status for check in written if check.check_id == STREAM_CHECK} == {"critical"}
        agent.streams.health.opened(SIDECAR)
        await eventually(status, equals="passing")
    await backend.close()


@pytest.mark.parametrize("listens", [True, False])
async def test_an_exposed_check_does_not_time_out_while_it_waits_for_its_sidecar(tmp_path, listens):
    with socket.socket() as app:
        app.bind(("127.0.0.1", 0))
        if listens:
            app.listen()
        check = {"id": "probe", "tcp": f"127.0.0.1:{app.getsockname()[1]}", "interval": "1s", "timeout": "1s"}
        sidecar = {"sidecar_service": {"proxy": {"expose": {"checks": True}}}}
        files = agent_of({"service": WEB | {"check": check, "connect": sidecar}}, dev=True)
        backend = SigningBackend(TestCa())
        await run_sidecar_once(tmp_path, backend, files)
        async with restarted(tmp_path, backend, files, sidecar_grace_s=600 if listens else 2.5) as agent:
            results = Mock(wraps=agent.local.set_result)
            agent.local.set_result = results
            first = await eventually(lambda: [call.args for call in results.call_args_list if "probe" in call.args])
            assert ("Success" if listens else "refused") in first[0][2]
            assert agent.streams.health.in_grace(SIDECAR) == listens
        await backend.close()


@pytest.mark.parametrize("reconnects", [False, True])
async def test_a_sidecars_own_checks_apply_unless_it_reconnects(tmp_path, reconnects):
    backend = SigningBackend(TestCa())
    await backend.use_root()
    async with serving(tmp_path, backend=backend) as node:
        await node.put("/v1/agent/service/register", {"Name": "web", "Port": 80})
        stream = await open_stream(node, SIDECAR, REGISTRATION)
        await stream.until(lambda known: known.get("Leaf"))
    sidecar = {"check": {"id": "own", "ttl": "1h", "status": "passing"}}
    files = agent_of({"service": {"name": "web", "port": 80, "connect": {"sidecar_service": sidecar}}}, dev=True)
    async with restarted(tmp_path, backend, files, sidecar_grace_s=1) as agent:
        assert "own" not in agent.local.checks
        if reconnects:
            agent.streams.health.opened(SIDECAR)
            await asyncio.sleep(1.2)  # nothing happens at the end of the grace period
        expected = {STREAM_CHECK, f"{STREAM_CHECK}:alias"} if reconnects else {"own"}
        await eventually(lambda: listed(backend), equals=dict.fromkeys(expected, "passing"))
    await backend.close()


@pytest.mark.parametrize(("tag", "expected"), [("v1", "overridden"), ("v2", "v2")])
async def test_overridden_tags_stay_unless_the_file_has_changed_them(tmp_path, tag, expected):
    def files(tag, port):
        service = {"name": "web", "port": port, "tags": [tag], "enable_tag_override": True}
        return agent_of({"service": service}, dev=True)

    backend = SigningBackend(TestCa())
    await backend.use_root()
    async with restarted(tmp_path, backend, files("v1", 80)) as agent:
        await agent.sync.synced.wait()
        node = agent.sync._node_row()
        overridden = replace(agent.local.services["web"].row, tags=("overridden",))
    (await backend.apply(CatalogRegister(node=node, service=overridden))).unwrap()
    async with restarted(tmp_path, backend, files(tag, 81)) as agent:
        await agent.sync.synced.wait()
        assert agent.local.services["web"].row.tags == (expected,)
        await eventually(lambda: node_and_services(agent.sync._catalog)[1]["web"].tags, equals=(expected,))
    await backend.close()


async def test_a_start_does_not_wait_until_the_configured_services_are_saved(tmp_path, monkeypatch):
    has_started = threading.Event()

    def write_slowly(files):
        if any(path.parent.name == store.SavedService.folder for path, _ in files):
            assert has_started.wait(PATIENCE_S)
        return write_private_together(files)

    monkeypatch.setattr(store, "write_private_together", write_slowly)
    backend = SigningBackend(TestCa())
    await backend.use_root()
    async with restarted(tmp_path, backend) as agent:
        has_started.set()
    services, _ = await asyncio.to_thread(agent.store.load)
    assert {saved.service.service_id() for saved in services} == {"web", SIDECAR}
    await backend.close()
