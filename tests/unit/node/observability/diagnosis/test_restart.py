"""The restart command suggested for a stopped sidecar or gateway does not change its registration."""

import pytest

from node.agent.local import LocalState, SidecarOrigin
from node.config.definitions.proxy import ProxyDefinition
from node.config.definitions.services_and_checks import CheckDefinition, ServiceDefinition
from node.observability.diagnosis.evidence import Decision
from node.observability.diagnosis.instances import InstanceStatus, instance_status, restart_command
from node.observability.diagnosis.rules.instances import cannot_call
from raftstate.model.proxy.sidecar_facts import DownReason, SidecarFacts
from raftstate.model.rows.catalog import Check, InstanceHealth, Node, ServiceInstance, ServiceProxy
from tests.support.diagnosis.findings import found
from tests.ui import meshes

WEB = ServiceInstance("n1", "web-1", "web")
EDGE = ServiceInstance("n1", "edge-2", "edge", kind="api-gateway")


def proxy(app: ServiceInstance, id: str = "", is_envoy: bool = False, **config: object) -> list[InstanceHealth]:
    of = ServiceProxy(app.service, app.id, config=config)
    row = ServiceInstance("n1", id or f"{app.id}-sidecar-proxy", "proxy", proxy=of)
    check = Check("n1", "stream", definition=SidecarFacts(is_envoy).to_definition())
    return [InstanceHealth(Node("n1", address="10.0.0.1"), row, (check,))]


@pytest.mark.parametrize(
    ("app", "proxies", "command"),
    [
        (WEB, proxy(WEB), "lictor connect -sidecar-for web-1"),
        (WEB, proxy(WEB, is_envoy=True), "lictor connect envoy -proxy-id web-1-sidecar-proxy"),
        (WEB, proxy(WEB, "a; b"), "lictor connect envoy -proxy-id 'a; b'"),
        (WEB, [], ""),
        (EDGE, proxy(EDGE, bind_address="10.0.0.1"), "lictor gateway edge -id edge-2 -bind-address 10.0.0.1"),
    ],
)
def test_the_restart_command_matches_the_original_start(
    app: ServiceInstance, proxies: list[InstanceHealth], command: str
) -> None:
    assert restart_command(app, proxies) == command


def test_a_hung_sidecar_is_to_be_killed_before_another_one_starts() -> None:
    reason = cannot_call(
        InstanceStatus(
            "web-1", "n1", sidecar_error="no response", down_reason=DownReason.HUNG, restart_command="start"
        ),
        "web",
    )
    assert reason is not None
    assert reason.remedy == "resume its process, or kill it and then run on n1: start"


def test_no_plain_intention_is_advised_where_it_would_override_permissions() -> None:
    pairs = [meshes.refused("web", "api", 5.0)]
    assert "intentions create" in found(pairs)[0].remedy
    assert "intentions create" not in found(pairs, decisions={("web", "api"): Decision.PER_REQUEST})[0].remedy


def test_an_existing_deny_intention_has_to_be_replaced() -> None:
    pairs = [meshes.refused("web", "api", 5.0)]
    assert found(pairs)[0].remedy.endswith("lictor intentions create web api")
    remedy = found(pairs, decisions={("web", "api"): Decision.DENIED_EXACTLY})[0].remedy
    assert remedy.endswith("lictor intentions create -replace web api")


def _agent_with_sidecar() -> LocalState:
    local = LocalState("n1")
    local.put_service(ServiceDefinition(name="web", id="web-1"))
    proxy = ProxyDefinition(destination_service_name="web", destination_service_id="web-1")
    sidecar = ServiceDefinition(name="web-sidecar-proxy", id="web-1-sidecar-proxy", kind="connect-proxy", proxy=proxy)
    local.put_service(sidecar, origin=SidecarOrigin(facts=SidecarFacts(namespace_flags=("-netns", "blue"))))
    local.put_check(CheckDefinition(check_id="stream", service_id=sidecar.id, sidecar=True))
    return local


def _status_at(local: LocalState) -> InstanceStatus:
    node = Node("n1", "10.0.0.1")
    app, sidecar = (service.row for service in local.services.values())
    return instance_status(
        InstanceHealth(node, app, ()), [InstanceHealth(node, sidecar, (local.checks["stream"].row,))]
    )


def test_the_facts_about_a_sidecar_do_not_depend_on_any_wording() -> None:
    local = _agent_with_sidecar()
    local.set_result("stream", "critical", "any text", 0.0, DownReason.DETACHED)
    assert _status_at(local).down_reason is DownReason.DETACHED
    assert _status_at(local).restart_command == "lictor connect -sidecar-for web-1 -netns blue"


def test_a_job_stays_finished_when_its_agent_restarts() -> None:
    before = _agent_with_sidecar()
    before.services["web-1-sidecar-proxy"].has_finished = True
    before.set_result("stream", "critical", "disconnected", 0.0)
    after = _agent_with_sidecar()
    after.adopt({"stream": before.checks["stream"].row})
    after.set_result("stream", "critical", "not connected since the start", 0.0)
    assert _status_at(after).down_reason is DownReason.FINISHED
