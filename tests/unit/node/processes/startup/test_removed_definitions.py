"""A reload, or a restart, removes only what a file owns."""

import json
from pathlib import Path
from typing import Any

import pytest

from node.processes.startup.configured import ConfiguredAgent, read_registered
from raftstate.model.values.input_warnings import WarningsTo
from tests.support.api.http_api import Node, serving
from tests.support.api.sidecar_stream import SERVER_SIDECAR, open_stream
from tests.support.consul.agent_files import agent_of
from tests.support.promises import eventually

REGISTER = "/v1/agent/service/register"
APP = "echo-server-1"
SIDECAR = f"{APP}-sidecar-proxy"
PLAIN = {"name": "echo-server", "id": APP, "port": 8080}
IN_MESH = PLAIN | {"connect": {"sidecar_service": {}}}


def ttl(id: str) -> dict[str, str]:
    return {"id": id, "name": id, "ttl": "1h"}


def from_api(id: str) -> dict[str, str]:
    return {"CheckID": id, "Name": id, "TTL": "1h"}


async def load(node: Node, **files: Any) -> set[str]:
    """Apply a configuration, and return the services and the checks that are not a sidecar's."""
    configured = ConfiguredAgent(node.agent, None, read_registered(node.agent.options.data_dir))
    await configured.apply(agent_of(files, dev=True))
    await configured.close()
    return {*node.agent.local.services, *(id for id in node.agent.local.checks if SIDECAR not in id)}


async def test_a_sidecar_goes_with_its_block(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        assert await load(node, service=IN_MESH) == {APP, SIDECAR}
        assert await load(node, service=PLAIN) == {APP}


async def test_what_the_api_has_registered_last_stays_also_after_a_restart(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await load(node, service=IN_MESH | {"checks": [ttl("a"), ttl("b"), ttl("c")]}, checks=[ttl("d"), ttl("e")])
        await node.put(REGISTER, PLAIN | {"check": from_api("a")})
        for id in ("b", "d"):
            await node.put("/v1/agent/check/register", from_api(id))
    async with serving(tmp_path) as node:
        assert await load(node) == {APP, "a", "b", "d"}
        await node.put("/v1/agent/check/deregister/b")
    async with serving(tmp_path) as node:
        assert await load(node) == {APP, "a", "d"}


async def test_a_reload_names_what_stays_because_of_the_api(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        configured = ConfiguredAgent(node.agent, None)
        await configured.apply(agent_of({"services": [IN_MESH, {"name": "db", "check": ttl("a")}]}, dev=True))
        await node.put(REGISTER, IN_MESH)
        await node.put(REGISTER, {"Name": "db", "Checks": [from_api("a"), from_api("never-in-a-file")]})
        for expected in ([f"service {APP}", f"service {SIDECAR}", "check a"], []):
            warnings = []
            with WarningsTo(warnings.append):
                await configured.apply(agent_of({"service": {"name": "db"}}, dev=True))
            assert [text.partition(" is no longer in the configuration")[0] for text in warnings] == expected
        await configured.close()


async def test_a_reload_names_the_apis_sidecar_if_only_its_block_is_deleted(tmp_path: Path, caplog) -> None:
    async with serving(tmp_path) as node:
        configured = ConfiguredAgent(node.agent, None)
        await configured.apply(agent_of({"service": IN_MESH}, dev=True))
        await node.put(REGISTER, IN_MESH)
        await configured.apply(agent_of({"service": PLAIN}, dev=True))
        await configured.close()
    assert f"service {SIDECAR} is no longer in the configuration" in caplog.text


async def test_a_start_names_a_service_that_stays_but_no_check_that_goes(tmp_path: Path, caplog) -> None:
    async with serving(tmp_path) as node:
        await load(node, services=[PLAIN, {"name": "db"}], check=ttl("a") | {"service_id": "db"})
        await node.put(REGISTER, PLAIN)
        await node.put("/v1/agent/check/register", from_api("a") | {"ServiceID": "db"})
    async with serving(tmp_path) as node:
        assert await load(node) == {APP}
    assert f"service {APP} is no longer in the configuration" in caplog.text
    assert "check a is no longer" not in caplog.text


async def test_a_file_takes_a_service_back_but_not_the_apis_checks_and_sidecar(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.put(REGISTER, IN_MESH | {"check": from_api("api")})
        assert await load(node, service=PLAIN | {"check": ttl("file")}) == {APP, SIDECAR, "api", "file"}
        assert await load(node, service=PLAIN) == {APP, SIDECAR, "api"}
        assert await load(node) == {SIDECAR}


async def test_a_check_keeps_its_status_when_it_moves_out_of_its_services_block_and_back(tmp_path: Path) -> None:
    inside = {"service": PLAIN | {"check": ttl("a")}}
    async with serving(tmp_path) as node:
        await load(node, **inside)
        await node.put("/v1/agent/check/pass/a")
        for files in ({"service": PLAIN, "check": ttl("a") | {"service_id": APP}}, inside):
            await load(node, **files)
            assert node.agent.local.checks["a"].row.status == "passing"


async def test_a_running_sidecar_stays_until_a_reload_after_its_stop(tmp_path: Path, caplog) -> None:
    async with serving(tmp_path) as node:
        await load(node, service=IN_MESH)
        stream = await open_stream(node, SIDECAR, SERVER_SIDECAR)
        await stream.until(lambda known: known.get("Leaf"))
        assert await load(node, service=PLAIN) == {APP, SIDECAR}
        assert f"{SIDECAR} is no longer in the configuration, but is running" in caplog.text
        stream.response.close()
        await eventually(lambda: not node.agent.streams.pid_of(SIDECAR))
        assert await load(node, service=PLAIN) == {APP}


@pytest.mark.parametrize("app", [IN_MESH, PLAIN])
async def test_a_running_sidecar_goes_with_its_service(tmp_path: Path, app) -> None:
    async with serving(tmp_path) as node:
        await load(node, service=app)
        stream = await open_stream(node, SIDECAR, SERVER_SIDECAR)
        await stream.until(lambda known: known.get("Leaf"))
        assert await load(node) == set()


@pytest.mark.parametrize("reconnects", [True, False])
async def test_after_a_restart_a_deleted_sidecar_has_its_grace_period(tmp_path: Path, caplog, reconnects) -> None:
    async with serving(tmp_path) as node:
        await load(node, service=IN_MESH)
        stream = await open_stream(node, SIDECAR, SERVER_SIDECAR)
        await stream.until(lambda known: known.get("Leaf"))
    async with serving(tmp_path) as node:
        configured = ConfiguredAgent(node.agent, None, read_registered(tmp_path))
        node.agent.options.sidecar_grace_s = 1.0 if reconnects else 0.1
        await configured.apply(agent_of({"service": PLAIN}, dev=True))
        if reconnects:
            await open_stream(node, SIDECAR, SERVER_SIDECAR)
            await eventually(lambda: "but is running" in caplog.text)
        await eventually(lambda: SIDECAR in node.agent.local.services, equals=reconnects)
        await configured.close()


def remove_owners(directory: Path) -> None:
    for file in (*directory.glob("agent/services/*"), *directory.glob("agent/checks/*")):
        saved = json.loads(file.read_text())
        file.write_text(json.dumps({key: value for key, value in saved.items() if "owner" not in key}))


async def test_the_registrations_of_an_older_release_get_their_owners(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await load(node, services=[IN_MESH | {"check": ttl("a")}, {"name": "deleted"}], check=ttl("b"))
        await node.put(REGISTER, {"Name": "other", "Check": from_api("c")})
    remove_owners(tmp_path)
    async with serving(tmp_path) as node:
        assert await load(node, service=PLAIN) == {APP, "other", "c"}
