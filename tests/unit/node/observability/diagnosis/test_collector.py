"""Who sees what an agent says about itself."""

from unittest.mock import Mock

import pytest

from node.backend.acl.reading import Reader
from node.backend.acl.tokens import Principal
from node.host.process_state.status import Condition
from node.observability.diagnosis.collector import Collector
from raftstate.acl import DENY, compile_rules, parse_rules
from tests.support.api.permissions import Grant, all_but, only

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
