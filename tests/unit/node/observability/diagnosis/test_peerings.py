"""A terminated peering is reported once, in place of its symptoms."""

from node.observability.diagnosis.clusters import Peerings
from node.observability.diagnosis.findings import STOPPED
from raftstate.model.rows.peering import TERMINATED, Peering
from tests.support.diagnosis.evidence import diagnose
from tests.ui import meshes


def test_a_terminated_peering_replaces_the_problems_of_its_services() -> None:
    upstreams = [{"Name": name, "Service": name} for name in ("api@eu.peer", "db@eu.peer", "api@us.peer")]
    web = meshes.sidecar("web") | {"Dependencies": {"Upstreams": upstreams}}
    failing = meshes.refused("web", "api@eu.peer", 1.0) | {"RefusedBy": {"Reason": "unavailable"}}
    peerings = Peerings([Peering(id="1", name="eu", state=TERMINATED)])
    cause, kept = diagnose(meshes.traffic([failing], [web]), peerings=peerings, is_complete=True).problems
    assert (cause.cause, cause.level, cause.callers) == ("peering-terminated", STOPPED, ("web",))
    assert "api@eu.peer and db@eu.peer" in cause.text
    assert (kept.cause, kept.service) == ("not-registered", "api@us.peer")
