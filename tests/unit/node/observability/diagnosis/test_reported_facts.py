"""Findings follow from the facts that real proxies report, however their messages are worded."""

import time

import msgspec
import pytest
from msgspec.structs import replace

from node.observability.diagnosis import why
from node.observability.diagnosis.catalog import calls as codes
from node.observability.diagnosis.path import Path
from proxy.clusters.probe import probe_instance
from proxy.mux import frames
from raftstate.model.proxy.request_tests import RESET, ConnectionFault, RequestTests
from raftstate.model.rows.intention import Intention, as_stored
from tests.support.diagnosis.evidence import diagnose
from tests.support.diagnosis.findings import API, WEB
from tests.support.sidecars.agentless import Mesh, allow, deny
from tests.ui import meshes

REWORDINGS = (
    "not today",
    "matched intention: DENY web => backend (ID: 1)",
    "matched intention: web => backend (ID: 1): it allows only port admin",
    "it has a permission that denies it, and has no instance",
)
ONLY_ADMIN = as_stored(Intention("web", "backend", action="allow", ports=("admin",)))
DENIALS = (
    ((), codes.CALLS_DENIED, "lictor intentions create -datacenter dc2 web backend"),
    ((deny("*", "backend"),), codes.CALLS_DENIED, "lictor intentions create -datacenter dc2 web backend"),
    ((allow("*", "*"), deny("Web", "backend")), codes.CALLS_DENIED, "create -datacenter dc2 web backend"),
    ((allow("*", "*"), deny("web", "Backend")), codes.CALLS_DENIED, "create -datacenter dc2 web backend"),
    ((deny("web", "backend"),), codes.CALLS_DENIED_BY_RULE, "create -replace -datacenter dc2 web backend"),
    ((ONLY_ADMIN,), codes.CALLS_DENIED_BY_RULE, "change the Ports"),
)


def finding_of(traffic):
    (problem,) = diagnose(traffic).problems
    return problem.code, problem.remedy


def caller_finding(streak):
    """Diagnose a caller's streak as if the destination were in another datacenter, which reports nothing here."""
    lasting = replace(streak, destination="backend@dc2", count=12, attempts=12, since=streak.last - 15)
    sidecar = meshes.sidecar("web") | {"Observations": {"Failures": [msgspec.to_builtins(lasting)]}}
    return finding_of(meshes.traffic([], [sidecar]))


def pair_finding(refusal, cause):
    reported = msgspec.to_builtins({"RefusedBy": refusal, "RefusalCause": cause})
    return finding_of(meshes.traffic([meshes.refused("web", "backend", 5.0) | reported]))


def probe_remedy(probe):
    callee = replace(API, cluster="dc2", service="backend", probe=probe)
    return why.explain(diagnose(), Path("web", "backend@dc2", callers=(WEB,), callees=(callee,))).reason.remedy


async def test_rewording_a_denial_changes_no_finding():
    async with Mesh() as mesh:
        client, server, _ = await mesh.pair()
        for intentions, code, advice in DENIALS:
            await server.push(intentions=intentions)
            assert await client.ask() == b""
            (streak,) = client.sidecar.report().observations.failures
            (counts,) = server.sidecar.report().traffic
            probe = await probe_instance(
                mesh.ca.leaf("web", "web-1"), [mesh.ca.root_pem], server.endpoint, time.time()
            )

            expected = caller_finding(streak)
            assert expected[0] == code.id
            assert advice in expected[1]
            assert advice in probe_remedy(probe)
            at_destination = pair_finding(counts.refused_by, counts.refusal_cause)
            for text in REWORDINGS:
                assert caller_finding(replace(streak, sample=text)) == expected
                assert probe_remedy(replace(probe, text=text)) == probe_remedy(probe)
                assert pair_finding(replace(counts.refused_by, text=text), counts.refusal_cause) == at_destination


async def test_an_injected_reset_is_recognized():
    async with Mesh() as mesh:
        client, server, _ = await mesh.pair()
        faults = (ConnectionFault(action=RESET),)
        await server.push(tests=(RequestTests("request-tests 'backend'", time.time() + 600, connections=faults),))
        assert await client.ask() == b""
        (counts,) = client.sidecar.report().traffic
    cause = counts.refusal_cause
    assert cause.peer_cause == "injected"
    assert pair_finding(counts.refused_by, cause)[0] == codes.FAULT_INJECTED.id
    assert pair_finding(counts.refused_by, replace(cause, detail="not today"))[0] == codes.FAULT_INJECTED.id


@pytest.mark.parametrize("text", ["the app sent \0injected", "é" * 2000], ids=["nul", "long"])
@pytest.mark.parametrize("cause", ["", "ports"])
def test_no_text_changes_the_cause_in_a_frame(text, cause):
    ((_, _, payload),) = frames.FrameParser().feed(
        frames.frame_with_code(frames.REFUSE, 1, frames.DENIED, text, cause)
    )
    _, reason = frames.decode_code_and_reason(payload)
    assert frames.split_cause(reason)[1] == cause
