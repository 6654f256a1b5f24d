"""The rule that decides whether a node is alive."""

import pytest

from node.backend.protocol.consensus_rpcs import ProbedServer, ServerState
from node.observability.liveness.verdict import Verdict


def probe(node: str, result: str) -> ProbedServer:
    state = ServerState.UNREACHABLE if result == "closed" else ServerState(result)
    return ProbedServer(node, "", state, is_port_closed=result == "closed")


def test_with_a_leader_its_checks_decide() -> None:
    verdict = Verdict("a", frozenset("b"))
    assert [*map(verdict.state_of, "abc"), verdict.outage] == ["alive", "failed", "alive", ""]


@pytest.mark.parametrize(
    ("results", "states", "outage"),
    [
        ("closed closed", "failed failed", "2 of 3 servers are down: b, c"),
        ("closed unreachable", "failed unknown", "2 of 3 servers are down: b, c, or a is cut off from them"),
        ("has-leader unreachable", "alive unknown", "a is cut off: the cluster has a leader according to b"),
        ("electing closed", "alive failed", "no leader yet"),
    ],
)
def test_without_a_leader_only_probes_count(results: str, states: str, outage: str) -> None:
    probes = list(map(probe, "abc", ["electing", *results.split()], strict=False))
    verdict = Verdict("a", frozenset("abx"), "no leader yet", probes)
    assert list(map(verdict.state_of, "abcxy")) == ["alive", *states.split(), "unknown", "unknown"]
    assert verdict.outage == outage
