"""What ``lictor status`` and ``lictor why`` report about pods and synced Services."""

from typing import Any

import pytest

from node.observability.diagnosis import why
from node.observability.diagnosis.evidence import Servers
from node.observability.diagnosis.findings import NOTHING, Reason
from node.observability.diagnosis.instances import InstanceStatus
from node.observability.diagnosis.path import Path, Verdict
from raftstate.model.rows.catalog import NODE_WARNING, Check, ServiceInstance
from tests.support.diagnosis.evidence import diagnose
from tests.ui import meshes

WEB, SYNC = InstanceStatus("web-1", "n1"), "k8s-sync-prod"
POD = {"k8s-cluster": "prod", "k8s-namespace": "shop", "pod-name": "db-0", "pod-uid": "1"}


def explain(*callees: InstanceStatus, path: dict[str, Any] | None = None, **evidence: Any) -> Reason:
    return why.explain(diagnose(**evidence), Path("web", "db", callers=(WEB,), callees=callees, **path or {})).reason


def synced(**fields: Any) -> InstanceStatus:
    return InstanceStatus("db-1", SYNC, lacks_gateway=True, kubernetes_object=("pod", "shop", "db-0"), **fields)


def warning(name: str, output: str) -> Check:
    return Check(SYNC, NODE_WARNING + name, status="warning", output=output)


def test_a_stopped_injector_is_reported() -> None:
    (problem,) = diagnose(checks=[warning("injector", "no pod is ready")]).problems
    assert (problem.code, "kubectl" in problem.remedy) == ("kubernetes-injector-down", True)


def test_a_transparent_caller_reaches_a_synced_service_outside_the_mesh() -> None:
    path = {"passes_through": True, "verdict": Verdict(allowed=False)}
    reason = explain(synced(), synced(unready_reason="no", check_error="no"), path=path)
    assert (reason.cause, "without mTLS or intentions" in reason.text) == (NOTHING, True)
    assert "Not verified" in reason.text
    assert explain(synced(unready_reason="no", check_error="no"), path=path).code == "pod-not-ready"


def test_a_mesh_call_to_a_synced_service_needs_a_sidecar_or_its_gateway() -> None:
    reason = explain(synced())
    assert (reason.code, "connect-inject" in reason.remedy) == ("pod-without-sidecar", True)
    assert explain(synced(linked_gateways=("egress",))).code == "terminating-gateway-down"


def test_a_pod_that_cannot_join_explains_only_its_own_service() -> None:
    cause = "pod shop/db-0 cannot join the mesh: no node has room"
    reason = explain(checks=[warning("pods:api", "another"), warning("pods:db", cause)])
    assert (reason.cause, cause in reason.text, "register" in reason.remedy) == ("not-registered", True, False)
    assert explain(checks=[warning("pods:api", "another")]).code == "not-registered"


def test_an_unknown_service_may_be_a_pod_if_a_cluster_is_connected() -> None:
    assert "kubectl" in explain(sync_nodes=[SYNC]).remedy
    assert "kubectl" not in explain().remedy


def dialing(host: str, ago_s: float = 1.0, **sidecar: Any) -> dict[str, Any]:
    row = {"Source": "web", "Host": host, "Port": 5432, "LastConnection": meshes.time_text(ago_s)}
    pod = ServiceInstance("n2", "db-0-1", "db", address="10.0.0.7", port=5432, meta=POD)
    return {"traffic": meshes.traffic([], [meshes.sidecar("db") | sidecar]) | {"Egress": [row]}, "dialed_pods": [pod]}


@pytest.mark.parametrize("host", ["10.0.0.7", "db-0.db.shop.svc.cluster.local"])
def test_calls_to_a_pods_own_address_need_dialed_directly(host: str) -> None:
    (problem,) = diagnose(**dialing(host)).problems
    assert (problem.code, problem.service, "pod shop/db-0" in problem.text) == ("pod-dialed-directly", "db", True)
    assert "DialedDirectly" in explain(InstanceStatus("db-0-1", "n2"), **dialing(host)).text


def test_other_calls_by_address_are_no_finding() -> None:
    direct = {("service-defaults", "db"): {"Name": "db", "TransparentProxy": {"DialedDirectly": True}}}
    for evidence in (
        dialing("10.0.0.8"),
        dialing("db-0.db.other.svc.cluster.local"),
        dialing("10.0.0.7", ago_s=3600),
        dialing("10.0.0.7", Plaintext={"Port": 5432}),
        dialing("10.0.0.7") | {"entries": direct},
    ):
        assert diagnose(**evidence).problems == []


def rejecting(**caller: Any) -> dict[str, Any]:
    observations = {"RejectedCallers": [{"Address": "10.0.0.9", "Port": 5432, **caller}]}
    sidecar = meshes.sidecar("db") | {"Node": "prod-node-1", "Observations": observations}
    return {"traffic": meshes.traffic([], [sidecar])}


def test_a_caller_without_a_sidecar_is_named_with_the_way_to_admit_it() -> None:
    (problem,) = diagnose(**rejecting(Pod="shop/old"), sync_nodes=[SYNC], is_complete=False).problems
    assert "port 5432 from pod shop/old" in problem.text
    assert "lictor-injection=enabled" in problem.remedy

    (problem,) = diagnose(**rejecting(Connections=3)).problems
    assert "from 10.0.0.9" in problem.text
    assert "permissive" in problem.remedy
    assert "namespace" not in problem.remedy
    assert diagnose(**rejecting()).problems == []


def test_rollouts_wait_while_there_is_no_leader() -> None:
    report = diagnose(servers=Servers(lost_quorum="no leader"), services=frozenset({SYNC}), is_complete=False)
    assert [problem.code for problem in report.problems] == ["quorum-lost", "kubernetes-rollouts-wait"]


def test_a_nodes_agent_is_repaired_in_kubernetes() -> None:
    down = Check("prod-node-1", "serfHealth", status="critical")
    (problem,) = diagnose(checks=[down], sync_nodes=[SYNC], is_complete=False).problems
    assert "new ones wait in Init" in problem.remedy
    assert "systemctl" not in problem.remedy
