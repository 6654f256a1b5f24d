"""Who sees what an agent says about itself, and what follows from an unanswered probe."""

import asyncio
from unittest.mock import Mock

import pytest

from node.backend.acl.reading import Reader
from node.backend.acl.tokens import Principal
from node.host.process_state.status import Condition
from node.observability.diagnosis import collector as collector_module
from node.observability.diagnosis.collector import Collector
from node.observability.diagnosis.collector.mesh import with_probes
from node.observability.diagnosis.engine import Diagnosis
from raftstate.acl import DENY, compile_rules, parse_rules
from tests.support.api.permissions import Grant, all_but, only
from tests.support.diagnosis.evidence import diagnose
from tests.ui import meshes

CONDITIONS = (Condition("backup-failing", "No space left on device"),)
READ_NODE = Grant.of("node:read n1")


@pytest.mark.parametrize(
    ("rules", "is_remote", "is_visible"),
    [
        pytest.param(None, False, True, id="without ACLs"),
        pytest.param(only(READ_NODE), False, True, id="may read the node"),
        pytest.param(all_but(READ_NODE), False, False, id="may read all but the node"),
        pytest.param(only(READ_NODE), True, False, id="another datacenter"),
    ],
)
def test_own_conditions_need_the_nodes_permission_and_datacenter(
    rules: str | None, is_remote: bool, is_visible: bool
) -> None:
    reader = None
    if rules is not None:
        reader = Reader(Principal("accessor", compile_rules(parse_rules(rules), DENY)), Mock())
    collector = Collector(
        backend=Mock(),
        unfiltered=Mock(),
        view=Mock(),
        reader=reader,
        agent=Mock(options=Mock(node="n1"), mesh_reports=Mock(own_conditions=lambda: CONDITIONS)),
        datacenter="dc2" if is_remote else "dc1",
        is_remote=is_remote,
        default_allow=False,
        shared_services=Mock(),
    )
    assert collector.own_conditions() == (CONDITIONS if is_visible else ())


async def test_an_agent_that_leaves_its_probe_unanswered_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    async def probe_results(backend, request):
        if request.node != "works":
            await asyncio.Event().wait()
        return ()

    monkeypatch.setattr(collector_module, "probe_results", probe_results)
    monkeypatch.setattr(collector_module, "CONCURRENT_READS", 1)
    monkeypatch.setattr(collector_module, "LISTENER_PROBE_S", 0.2)
    monkeypatch.setattr(collector_module, "UNRESPONSIVE_S", 0.0, raising=False)
    sidecars = [meshes.sidecar(node, node=node) for node in ("works", "hangs", "is-never-asked")]
    collector = Collector(Mock(), Mock(), Mock(), None, Mock(), "dc1", False, False, Mock())
    evidence = await with_probes(collector, diagnose(meshes.traffic([], sidecars)).evidence)
    assert [(item.code, item.node) for item in Diagnosis(evidence).problems] == [("agent-silent", "hangs")]
    assert evidence.unprobed_nodes == {"is-never-asked"}
