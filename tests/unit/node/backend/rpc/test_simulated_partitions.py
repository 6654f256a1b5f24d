"""Which messages a simulated partition drops."""

import pytest

from node.backend.rpc.simulated_partitions import FaultFilter
from node.errors import Refused


def test_a_partition_drops_both_directions_and_heals() -> None:
    faults = FaultFilter(enabled=True)
    assert faults.block(["b", "a"]) == ["a", "b"]
    assert faults.blocks("a", "in")
    assert faults.blocks("a", "out")
    assert not faults.blocks("c")
    faults.block([])
    assert not faults.blocks("a")


def test_a_one_way_partition_drops_only_inbound_messages() -> None:
    faults = FaultFilter(enabled=True)
    faults.block(["a"], one_way=True)
    assert faults.blocks("a")
    assert not faults.blocks("a", "out")
    faults.block(["a"])
    assert faults.blocks("a", "out"), "a partition after a one-way one is whole again"


def test_faults_are_rejected_when_fault_injection_is_off() -> None:
    faults = FaultFilter(enabled=False)
    with pytest.raises(Refused, match="fault_injection"):
        faults.block(["a"])
    assert not faults.blocks("a")
