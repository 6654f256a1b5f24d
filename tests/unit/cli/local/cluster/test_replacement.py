"""Which edited replicas keep running while their siblings are replaced."""

import pytest
from msgspec.structs import replace

from cli.local.cluster.replacement import replaceable_in_turn
from cli.local.cluster.workloads import SERVICE, Workload


def replicas(count=2, port=8080, **fields):
    return [
        Workload(f"api-{number + 1}", SERVICE, "api", "client-1", (), port=port + number, **fields)
        for number in range(count)
    ]


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        (replicas(), replicas(), []),
        (replicas(), replicas(env={"V": "2"}), ["api-1", "api-2"]),
        (replicas(), replicas(upstreams="db"), ["api-1", "api-2"]),
        (replicas(), replicas(port=9090), ["api-1", "api-2"]),
        (replicas(1), replicas(env={"V": "2"}), ["api-1"]),
        (replicas(3), replicas(env={"V": "2"}), ["api-1", "api-2"]),
        (replicas(1), replicas(1, env={"V": "2"}), []),
        (replicas(), replicas(port=8081), []),
        (replicas(), [*replicas(port=9090), replace(replicas()[0], name="web-1", service="web")], []),
        (replicas(proxy="proxy@client-1"), replicas(), []),
    ],
)
def test_replicas_take_turns_unless_they_are_in_the_way(before, after, expected):
    assert [item.name for item in replaceable_in_turn(before, after)] == expected
