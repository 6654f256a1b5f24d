"""The comparison of what two intentions decide."""

from msgspec.structs import replace

from raftstate.model.rows.intention import ALLOW_ALL, Intention, as_stored, rule_of


def test_a_rule_keeps_its_ports_and_an_empty_list_means_all() -> None:
    row = Intention("web", "db", action="allow", description="ignored")
    assert rule_of(row) == rule_of(replace(row, ports=())) == ALLOW_ALL
    assert rule_of(as_stored(replace(row, ports=("admin",)))) == replace(ALLOW_ALL, ports=("admin",))
