"""Peerings in the state machine: unique trust domains, tombstones, and what a restore keeps."""

import uuid
from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from raftstate.model.rows.peering import ACTIVE, OLDER_RELEASE, PeerDescription, Peering
from raftstate.state import peerings
from raftstate.state.commands import DeletePeering, SetPeering
from raftstate.state.families import family_tables
from raftstate.state.federation_restore import keep_federation
from raftstate.state.refusal import Refused
from raftstate.state.step import Step
from raftstate.state.store import Store


def apply(store: Store, handler: Callable[[Step, Any], bool], command: Any) -> None:
    store.index += 1
    step = Step(store, store.index, "")
    handler(step, command)
    step.commit()


def establish(store: Store, name: str, trust_domain: str) -> Store:
    row = Peering(name, str(uuid.uuid4()), ACTIVE, remote=PeerDescription("dc1", trust_domain, "PEM"))
    apply(store, peerings.put, SetPeering(row))
    return store


def test_a_trust_domain_belongs_to_one_peering_until_that_is_deleted() -> None:
    store = establish(Store(family_tables()), "eu", "a.consul")
    with pytest.raises(Refused, match="already peered"):
        establish(store, "asia", "A.consul")
    apply(store, peerings.delete, DeletePeering("eu"))
    (tombstone,) = store.of(peerings.DeletedPeerings).rows.values()
    assert not tombstone.is_established
    assert list(establish(store, "asia", "A.consul").of(peerings.Peerings).rows) == ["asia"]


def test_only_a_cluster_that_never_had_a_peering_restores_them() -> None:
    current = Store(family_tables())
    for expected in (["eu"], []):
        backup = establish(Store(family_tables()), "eu", "a.consul")
        keep_federation(backup, current, 10)
        assert list(backup.of(peerings.Peerings).rows) == expected
        apply(establish(current, "eu", "a.consul"), peerings.delete, DeletePeering("eu"))


def test_learning_a_peers_first_cluster_id_is_no_edit() -> None:
    store = establish(Store(family_tables()), "eu", "a.consul")
    rows, indexes = store.of(peerings.Peerings).rows, []
    for incarnations in ((OLDER_RELEASE,), ("one",), ("one", "two")):
        apply(store, peerings.put, SetPeering(replace(rows["eu"], incarnations=incarnations, modify_index=0)))
        assert (rows["eu"].incarnations, peerings.get(store, "eu").index) == (incarnations, store.index)
        indexes.append(rows["eu"].modify_index)
    assert indexes == [1, 1, 4]
