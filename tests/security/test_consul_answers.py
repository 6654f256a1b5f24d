"""Responses to 1190 recorded requests match real Consul's, except for the listed differences."""

from pathlib import Path

import pytest

from tests.support.api.schema_node import Node
from tests.support.consul.replay import unexplained


@pytest.mark.slow
def test_responses_match_consul(tmp_path: Path) -> None:
    # An agent would find out that nobody answers for a node that was registered as passing.
    with Node(tmp_path, own='external_checks = "off"\n') as node:
        left = list(unexplained(f"http://127.0.0.1:{node.port}"))
    assert not left, "\n".join(left)
