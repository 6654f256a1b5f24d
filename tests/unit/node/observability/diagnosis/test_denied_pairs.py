"""The advice of ``lictor status`` for denied calls does not decide whether they are a problem."""

from types import SimpleNamespace
from typing import Any

import pytest

from node.observability.diagnosis.collector.mesh import _decisions
from node.observability.diagnosis.findings import REFUSED, WARNING
from raftstate.model.rows.intention import Intention
from tests.support.diagnosis.evidence import diagnose
from tests.ui import meshes

EXACT = Intention("web", "api", action="deny")
OTHER_SPELLING = Intention("WEB", "api", action="deny")
INSTANCE = Intention("web-1", "api", action="deny", source_service="web", id="of-instance")


@pytest.mark.parametrize(
    ("rows", "level"),
    [
        ([OTHER_SPELLING], REFUSED),
        ([INSTANCE], REFUSED),
        ([EXACT, OTHER_SPELLING], WARNING),
        ([EXACT, INSTANCE], WARNING),
    ],
)
async def test_only_a_denial_of_the_pair_makes_it_a_warning(rows: list[Intention], level: int) -> None:
    async def query(*_: object, **__: object) -> SimpleNamespace:
        return SimpleNamespace(decode=lambda _: rows)

    collector: Any = SimpleNamespace(unfiltered=SimpleNamespace(query=query), default_allow=False)
    pair = meshes.refused("web", "api", 5.0)
    pair["RefusedBy"] |= {"IntentionID": INSTANCE.id}
    traffic = meshes.traffic([pair])
    decisions = await _decisions(collector, diagnose(traffic).evidence.traffic.pairs)
    (problem,) = diagnose(traffic, decisions=decisions).problems
    assert problem.level == level
    assert "intentions create" not in problem.remedy
