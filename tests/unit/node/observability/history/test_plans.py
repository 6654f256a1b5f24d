"""Which objects a plan covers, and what prevents it."""

from __future__ import annotations

import time

import msgspec
import pytest
from msgspec.structs import replace

from node.backend.protocol import history_rpcs as h
from node.errors import Refused
from node.observability.history.archive import DAY_S, Archive
from node.observability.history.backfill import copy_page
from node.observability.history.listing import list_history
from node.observability.history.selection import Viewer
from raftstate.acl import DENY, compile_rules
from raftstate.model.rows.catalog import SERF_HEALTH, Check, Node, ServiceInstance
from raftstate.model.rows.prepared_query import PreparedQuery, ServiceQuery
from raftstate.model.values.operations import IMPORT_PREFIX
from raftstate.state import commands as c
from raftstate.state.machine import Backup
from raftstate.state.prepared_queries import PreparedQueries
from tests.support.history import EVERYTHING, Recorded

QUERY = PreparedQuery("1", ServiceQuery("db"), "nearest-db")


@pytest.fixture
def server(tmp_path):
    return Recorded(tmp_path / "server")


def keys(server):
    return {key: row.value for key, row in server.store.kv.rows.items() if not key.startswith("_")}


def batch(**values):
    return c.Batch(tuple(c.BatchChange(c.KVSet(key, value)) for key, value in values.items()))


def register_external(server, *checks):
    instances = (ServiceInstance("rds", name, name, port=5432) for name in ("db", "replica"))
    for instance in instances:
        server.write(c.CatalogRegister(Node("rds", "10.0.0.9"), instance, checks, external=True))


async def test_only_the_named_object_of_a_write_is_undone(server):
    index = server.write(batch(a=b"1", b=b"1"))
    with pytest.raises(Refused, match="none of the named objects"):
        await server.undo(index, objects=("key/c",))
    assert await server.undo(index, objects=("key/a",)) == []
    assert keys(server) == {"b": b"1"}


async def test_an_id_is_valid_only_in_its_cluster(server, tmp_path):
    other = Recorded(tmp_path / "other")
    index = server.write(c.KVSet("a", b"1"))
    assert other.write(c.KVSet("a", b"1")) == index
    (entry,) = (await server.listing()).entries
    with pytest.raises(Refused, match="not made in this cluster"):
        await other.undo(index, id=entry.id)
    with pytest.raises(Refused, match="may read no object"):
        await server.undo(index, Viewer(compile_rules([], DENY)), id=entry.id)
    assert await server.undo(index, id=entry.id) == []
    assert (keys(server), keys(other)) == ({}, {"a": b"1"})


async def test_a_later_write_is_a_conflict_unless_it_was_undone(server):
    server.write(c.KVSet("a", b"1"))
    mistake = server.write(c.KVDelete("a"))
    repair = server.write(c.KVSet("a", b"1"))
    revocation = server.write(c.KVDelete("a"))
    assert await server.undo(mistake) == [f"write {revocation} has changed it since"]
    assert await server.undo(server.write(c.KVSet("a", b"1"))) == []
    assert await server.undo(mistake) == [f"write {revocation} has changed it since"]
    for index in (revocation, repair, mistake):
        assert await server.undo(index) == []
    assert keys(server) == {"a": b"1"}


async def test_nothing_is_written_that_the_reviewed_plan_did_not_cover(server):
    start = time.time()
    reviewed = server.write(batch(a=b"1", b=b"1"))
    later = server.write(batch(b=b"2", c=b"2"))
    assert await server.restore("key/", start, reviewed=reviewed) == [f"write {later} has changed it since"]
    assert keys(server) == {"b": b"2", "c": b"2"}


async def test_an_import_is_the_starting_point(server):
    start = time.time()
    imported = server.write(batch(a=b"1"), IMPORT_PREFIX + "1")
    server.write(c.KVSet("a", b"2"))
    assert [entry.can_undo for entry in (await server.listing()).entries] == [True, False]
    assert await server.undo(imported) == await server.restore("key/", start) == [h.CAUSES[h.IMPORTED]]
    assert await server.revert(h.PlanUndo(index=imported, selector=h.Selector(("key/a",)), is_restore=True)) == []
    assert keys(server) == {"a": b"1"}


@pytest.mark.parametrize("cause", ["the disk was too slow", "a snapshot was restored"])
async def test_a_gap_in_its_range_is_an_obstacle(server, monkeypatch, cause):
    start = time.time()
    index = server.write(c.KVSet("a", b"1"))
    with monkeypatch.context() as patch:
        patch.setattr("node.observability.history.recorder.QUEUE_BYTES_MAX", 0)
        if "disk" in cause:
            server.write(c.KVSet("b", b"1"))
        else:
            server.store.index += 1
            server.recorder.replaced(server.store.index, Backup(1, 0, server.store.clock_us, b""))
    for reasons in (await server.undo(index), await server.restore("key/", start)):
        assert [reason.endswith(f"may hide changes: {cause}") for reason in reasons] == [True]
    after_gap = time.time()
    server.write(c.KVSet("c", b"1"))
    assert await server.restore("key/", after_gap) == []
    assert "c" not in keys(server)


async def test_an_eviction_prevents_a_restore_but_not_an_unrelated_undo(tmp_path):
    server = Recorded(tmp_path, bytes_max=64 * 1024)
    server.write(c.KVSet("app/limit", b"10"))
    deleted = server.write(c.KVDelete("app/limit"))
    start = time.time()
    evicted, *_ = [server.write(c.KVSet(f"storage/{number}", b"x")) for number in range(600)]
    await server.recorder.use(Archive.evict)
    assert await server.undo(deleted) == []
    assert await server.restore("policy/", start) == []
    with pytest.raises(Refused, match=r"any more: .* were evicted"):
        await server.undo(evicted)
    assert "were evicted" in (await server.restore("key/storage/", start))[0]
    with pytest.raises(Refused, match="keeps 30 days"):
        await server.restore("key/", start - 31 * DAY_S)


async def test_a_damaged_record_is_reported_as_such(server):
    index = server.write(c.KVSet("a", b"1"))
    await server.recorder.close()
    next(server.directory.glob("*.segment")).write_bytes(b"garbage")
    with pytest.raises(Refused, match="a file was damaged"):
        await server.undo(index)


async def test_instances_without_an_agent_return_with_their_node_and_checks(server):
    register_external(server, Check("rds", "ping", "ping", "passing"))
    server.write(c.RegisterCheck(Check("rds", "sql", "sql", "warning", service_id="db")))
    store = server.store
    before = (
        set(store.nodes.rows),
        set(store.services.rows),
        {row.check_id: row.status for row in store.checks.rows.values()},
    )
    assert await server.undo(server.write(c.DeregisterNode("rds"))) == []
    after = (
        set(store.nodes.rows),
        set(store.services.rows),
        {row.check_id: row.status for row in store.checks.rows.values()},
    )
    assert after == before


async def test_the_instances_of_an_agent_are_left_to_it(server):
    register_external(server, Check("rds", SERF_HEALTH, "agent", "passing"))
    reasons = await server.undo(server.write(c.DeregisterNode("rds")))
    assert reasons == ["the history keeps no copy of an instance that an agent manages"] * 2


async def test_a_query_returns_with_its_id_unless_it_has_a_token(server):
    server.write(c.UpsertPreparedQuery(QUERY))
    assert await server.undo(server.write(c.DeletePreparedQuery("1"))) == []
    assert server.store.of(PreparedQueries).rows["1"].name == QUERY.name
    server.write(c.UpsertPreparedQuery(replace(QUERY, token_hash="0" * 64, sealed_token=b"sealed"), new=False))
    assert await server.undo(server.write(c.DeletePreparedQuery("1"))) == [h.CAUSES[h.BOUND]]
    listing = await server.listing()
    assert (listing.entries[0].lost.object, "sealed" in repr(listing)) == ("prepared-query/nearest-db", False)


async def test_release_0_8_gets_no_change_that_it_would_misread(server):
    register_external(server)
    index = server.write(c.UpsertPreparedQuery(QUERY))
    copied = await copy_page(server.recorder, h.CopyHistory())
    assert [(record.changes, bool(record.newer_changes)) for _, record in copied] == [([], True)] * 3
    listing = await list_history(server.recorder, EVERYTHING, h.ListHistory())
    assert {change.after for entry in listing.entries for change in entry.changes} == {None}
    page = await server.planner.page(EVERYTHING, h.PlanUndo(index=index))
    assert msgspec.structs.astuple(page)[:2] == (
        [],
        [h.Obstacle("prepared-query/nearest-db", "upgrade this agent first")],
    )
