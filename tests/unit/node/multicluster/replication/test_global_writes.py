"""Writes that a secondary forwards to the primary."""

from typing import Any

import pytest
from msgspec.structs import replace

from node.errors import Refused
from node.multicluster.replication.global_writes import (
    fingerprints_of,
    is_global_write,
    with_own_indexes,
    with_resolved_instances,
)
from raftstate.model.rows.intention import Intention
from raftstate.state import commands as c
from tests.support.state.log import Log
from tests.unit.node.multicluster.replication.pair import new_secondary, policy, replicate, token


def forward(secondary: Log, primary: Log, command: c.Command) -> Any:
    fingerprints = fingerprints_of(secondary.machine.store, command)
    return primary.apply(with_own_indexes(primary.machine.store, command, fingerprints))


def intentions(action: str, cas_index: int | None = None) -> c.SetConfigEntry:
    return c.SetConfigEntry("service-intentions", "db", {"Sources": [{"Name": "web", "Action": action}]}, cas_index)


def test_what_is_global() -> None:
    log = new_secondary()
    log.do(token("ours", local=True))
    local = (token("t", local=True), c.DeleteToken("ours"), c.DeleteConfigEntry("acme-certificate", "shop"))
    shared = (token("t"), c.DeleteToken("other"), policy("p"), intentions("deny"))
    assert not any(is_global_write(log.machine.store, command) for command in local)
    assert all(is_global_write(log.machine.store, command) for command in shared)
    assert not is_global_write(log.machine.store, c.Batch((c.BatchChange(c.KVSet("k")),)))
    with pytest.raises(Refused, match=r"both policy p, .* and key k"):
        is_global_write(log.machine.store, c.Batch((c.BatchChange(c.KVSet("k")), c.BatchChange(policy("p")))))


def test_check_and_set_uses_the_secondarys_index_and_the_primarys_content() -> None:
    primary, secondary = Log(), new_secondary()
    primary.do(intentions("allow"))
    replicate(secondary, primary)
    index = secondary.ask("config.get", kind="service-intentions", name="db").value["ModifyIndex"]
    assert index != primary.index
    assert forward(secondary, primary, intentions("deny", primary.index)).value is False
    assert forward(secondary, primary, intentions("deny", 0)).value is False
    assert forward(secondary, primary, intentions("deny", index)).value is True
    assert forward(secondary, primary, intentions("allow", index)).value is False, "the secondary is behind"


def test_the_conditions_of_a_batch_are_translated() -> None:
    primary, secondary = Log(), new_secondary()
    primary.do(policy("p"))
    replicate(secondary, primary)
    index = secondary.ask("acl.policy", id="p").value.modify_index
    edit = c.BatchChange(replace(policy("p", rules="#"), cas_index=index), index)
    assert forward(secondary, primary, c.Batch((c.BatchChange(policy("q"), 0), edit))).value is True
    assert "has changed since it was read" in forward(secondary, primary, c.Batch((edit,))).refusal.message


def test_instances_are_resolved_where_the_intention_is_written() -> None:
    primary, secondary = Log(), new_secondary()
    for log, instance, service in ((secondary, "web-1", "web"), (primary, "db", "other")):
        log.node("n")
        log.service("n", instance, service)
    command = c.UpsertIntention(Intention("web-1", "db", "id", action="allow"))
    row = primary.do(with_resolved_instances(secondary.machine.store, command))
    assert (row["SourceService"], row["SourceName"], row["DestinationService"]) == ("web", "web-1", "")
