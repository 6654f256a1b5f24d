"""The tokens with which a client agent registers the services of its Consul configuration."""

import json
import uuid
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import patch

import pytest
import pytest_asyncio

from node.processes.startup.configured import ConfiguredAgent, read_registered
from tests.support.consul.agent_files import agent_of
from tests.support.nodes.federation import Datacenter, federation
from tests.support.promises import PATIENCE_S, eventually

pytestmark = pytest.mark.slow

WEB = {"service": {"name": "web", "port": 80}}


@pytest_asyncio.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Datacenter]:
    async with federation(tmp_path / "federation", datacenters=1, clients=1, acl=True) as fed:
        yield fed["dc1"]


def configured_client(cluster: Datacenter) -> ConfiguredAgent:
    services = cluster.nodes["client-1"]._services
    registered = read_registered(services.agent.options.data_dir)
    return ConfiguredAgent(services.agent, services.access.agent_tokens, registered)


async def wait_for(cluster: Datacenter, *, registered: bool, reported: bool) -> None:
    async def has_state() -> bool:
        problems = str((await cluster.get("/v1/mesh/status"))["Troubles"])
        instances = await cluster.get("/v1/catalog/service/web")
        return (bool(instances), "service web" in problems) == (registered, reported)

    await eventually(has_state)


async def test_a_denied_service_is_reported_and_registered_once_the_agent_has_a_token(cluster: Datacenter) -> None:
    configured = configured_client(cluster)
    await configured.apply(agent_of(WEB, dev=True))
    await wait_for(cluster, registered=False, reported=True)
    await configured.apply(agent_of({}, dev=True))
    await wait_for(cluster, registered=False, reported=False)
    await configured.apply(agent_of(WEB, dev=True))
    await cluster.put("/v1/agent/token/default", {"Token": cluster.token}, node="client-1")
    await wait_for(cluster, registered=True, reported=False)
    await configured.close()


async def test_a_retry_does_not_replace_a_registration_through_the_api(cluster: Datacenter) -> None:
    configured = configured_client(cluster)
    await configured.apply(agent_of(WEB, dev=True))
    await wait_for(cluster, registered=False, reported=True)
    await cluster.put("/v1/agent/service/register", {"Name": "web", "Port": 8080}, node="client-1")
    await wait_for(cluster, registered=True, reported=False)
    assert (await cluster.get("/v1/agent/service/web", node="client-1"))["Port"] == 8080
    await configured.close()


@pytest.mark.parametrize(
    ("id", "check_id"), [("api", "inline"), ("api", "separate"), ("api", "of-sidecar"), ("web-sidecar-proxy", "own")]
)
async def test_a_retry_does_not_take_an_id_that_is_in_use(cluster: Datacenter, id: str, check_id: str) -> None:
    sidecar = {"sidecar_service": {"check": {"check_id": "of-sidecar", "ttl": "1h"}}}
    service = {"name": "web", "port": 80, "check": {"check_id": "inline", "ttl": "1h"}, "connect": sidecar}
    check = {"id": "separate", "name": "separate", "service_id": "web", "ttl": "1h"}
    configured = configured_client(cluster)
    await configured.apply(agent_of({"service": service, "check": check}, dev=True))
    other = {"Name": id, "Port": 8080, "Check": {"CheckID": check_id, "TTL": "1h"}}
    await cluster.put("/v1/agent/service/register", other, node="client-1")
    await cluster.put("/v1/agent/token/default", {"Token": cluster.token}, node="client-1")

    async def was_retried() -> bool:
        is_reported = "is in use" in str((await cluster.get("/v1/mesh/status"))["Troubles"])
        return is_reported or bool(await cluster.get("/v1/catalog/service/web"))

    await eventually(was_retried)
    assert await cluster.get("/v1/catalog/service/web") == []
    assert (await cluster.get("/v1/agent/checks", node="client-1"))[check_id]["ServiceID"] == id
    await cluster.put(f"/v1/agent/service/deregister/{id}", node="client-1")
    await wait_for(cluster, registered=True, reported=False)
    await configured.close()


async def test_a_service_that_is_denied_after_an_outage_is_reported(cluster: Datacenter) -> None:
    cluster.nodes["client-1"]._services.agent.options.register_wait_s = 0.0
    configured = configured_client(cluster)
    await cluster.stop("server-1")
    await configured.apply(agent_of(WEB, dev=True))
    await cluster.start("server-1")
    await wait_for(cluster, registered=False, reported=True)
    await configured.close()


@pytest.mark.parametrize("was_listed", [False, True])
async def test_a_denied_edit_replaces_only_a_definition_that_was_denied_too(
    cluster: Datacenter, was_listed: bool
) -> None:
    agent = cluster.nodes["client-1"]._services.agent
    configured = configured_client(cluster)
    agent.options.register_wait_s = 0.0  # as during a start
    await configured.apply(agent_of({"service": WEB["service"] | {"token": cluster.token * was_listed}}, dev=True))
    await wait_for(cluster, registered=was_listed, reported=not was_listed)
    agent.options.register_wait_s = PATIENCE_S
    secret = str(uuid.uuid4())
    edited = {"name": "web", "port": 81, "token": secret, "connect": {"sidecar_service": {}}}
    await configured.apply(agent_of({"service": edited}, dev=True))
    assert agent.local.services["web"].row.port == (80 if was_listed else 81)
    if not was_listed:
        await cluster.put("/v1/acl/token", {"SecretID": secret, "Policies": [{"Name": "global-management"}]})
        await wait_for(cluster, registered=True, reported=False)
        await eventually(lambda: cluster.get("/v1/catalog/service/web-sidecar-proxy"))
    await configured.close()


async def test_a_denied_edit_keeps_its_tags_and_its_former_port_critical(cluster: Datacenter) -> None:
    async def statuses() -> list[str]:
        return [row["Status"] for row in await cluster.get("/v1/health/checks/web")]

    await cluster.put("/v1/acl/policy", {"Name": "web", "Rules": 'service "web" { policy = "write" }'})
    secret = (await cluster.put("/v1/acl/token", {"Policies": [{"Name": "web"}]}))["SecretID"]
    service = {"id": "app", "token": secret, "enable_tag_override": True, "check": {"ttl": "1h", "status": "passing"}}
    agent = cluster.nodes["client-1"]._services.agent
    configured = configured_client(cluster)
    await configured.apply(agent_of({"service": service | {"name": "web", "port": 80, "tags": ["v1"]}}, dev=True))
    assert await statuses() == ["passing"]
    agent.options.register_wait_s = 0.0  # as during a start
    await configured.apply(agent_of({"service": service | {"name": "shop", "port": 81, "tags": ["v2"]}}, dev=True))
    await eventually(statuses, equals=["critical"])
    for is_settled in (False, True):
        with patch.object(agent.sync, "_is_settled", return_value=is_settled):
            agent.sync.compare_now()
        await eventually(lambda: agent.sync.pending, equals=0)
        assert await statuses() == ["critical"]
        assert agent.local.services["app"].row.tags == ("v2",)
    await configured.close()


@pytest.mark.parametrize("persistence", [True, False])
async def test_the_first_start_adopts_the_tokens_that_consul_persisted(
    cluster: Datacenter, tmp_path: Path, persistence: bool
) -> None:
    own = str(uuid.uuid4())
    tokens = cluster.nodes["client-1"]._services.access.agent_tokens
    persisted = {"default": cluster.token, "dns": str(uuid.uuid4()), "agent_master": "recovery", "other": "x"}
    (tmp_path / "acl-tokens.json").write_text(json.dumps(persisted))
    acl = {"enabled": True, "enable_token_persistence": persistence, "tokens": {"dns": own}}
    configuration = agent_of({"data_dir": str(tmp_path), "acl": acl}, WEB, dev=True)
    configured = configured_client(cluster)
    await configured.apply(configuration)
    assert (bool(await cluster.get("/v1/catalog/service/web")), tokens.secret_for("dns")) == (persistence, own)
    await configured.close()

    tokens.set("default", "")
    restarted = configured_client(cluster)
    await restarted.apply(configuration)
    assert tokens.secret_for("default") == ""
    await restarted.close()


async def test_a_recovery_token_is_reported_as_having_no_effect(
    cluster: Datacenter, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "acl-tokens.json").write_text(json.dumps({"agent_master": "recovery"}))
    configured = configured_client(cluster)
    await configured.apply(agent_of({"data_dir": str(tmp_path), "acl": {"enable_token_persistence": True}}, dev=True))
    await configured.close()
    assert "agent_recovery token has no effect" in caplog.text
    for kind, secret, warns in (("agent_master", "x", True), ("agent_recovery", "", False), ("dns", "x", False)):
        response = await cluster.request("PUT", f"/v1/agent/token/{kind}", {"Token": secret})
        assert ("has no effect" in response.headers.get("X-Lictor-Warning", "")) == warns
