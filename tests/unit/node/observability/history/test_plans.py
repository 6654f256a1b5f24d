"""Which objects a plan covers, and what prevents it."""

import time
from types import SimpleNamespace

import msgspec
import pytest
from aiohttp.test_utils import make_mocked_request
from msgspec.structs import replace

from cli.main import main
from node.api.http.requests.permit import PRINCIPAL
from node.api.http.writes.writing import REQUEST_ID_HEADER, request_id
from node.backend.protocol import history_rpcs as h
from node.errors import Refused
from node.observability.history.archive import DAY_S, Archive
from node.observability.history.selection import Viewer
from raftstate.acl import DENY, compile_rules, parse_rules
from raftstate.clock import utc_now
from raftstate.model.rows.acl import Policy, Role
from raftstate.model.rows.catalog import SERF_HEALTH, Check, Node, ServiceInstance
from raftstate.model.rows.prepared_query import PreparedQuery, ServiceQuery
from raftstate.model.values.operations import IMPORT_PREFIX, request_ids, undo_operation
from raftstate.state import commands as c
from raftstate.state.prepared_queries import PreparedQueries
from tests.support.state.history import EVERYTHING, Recorded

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
    assert await server.restore("key/", start, reviewed=reviewed) == [
        f"write {later} has changed it since",
        "it was written after the plan was printed",
    ]
    assert keys(server) == {"b": b"2", "c": b"2"}


async def test_an_import_is_the_starting_point(server):
    start = time.time()
    imported = server.write(batch(a=b"1"), IMPORT_PREFIX + "1")
    server.write(c.KVSet("a", b"2"))
    assert [entry.can_undo for entry in (await server.listing()).entries] == [True, False]
    assert await server.undo(imported) == await server.restore("key/", start) == [h.CAUSES[h.IMPORTED]]
    assert await server.revert(h.PlanUndo(index=imported, selector=h.Selector(("key/a",)), is_restore=True)) == []
    assert keys(server) == {"a": b"1"}


@pytest.mark.parametrize(("rules", "reasons"), [("", []), ('operator = "write"', [h.CAUSES[h.IMPORTED]])])
async def test_only_an_operator_can_mark_a_write_as_an_import(server, rules, reasons):
    request = make_mocked_request("PUT", "/v1/kv/a", {REQUEST_ID_HEADER: IMPORT_PREFIX + "12345678"})
    request[PRINCIPAL] = SimpleNamespace(authorizer=compile_rules(parse_rules(rules), DENY))
    assert await server.undo(server.write(c.KVSet("a", b"1"), request_id(request))) == reasons


async def test_no_client_can_mark_a_write_as_an_undo(server):
    server.write(c.KVSet("a", b"1"))
    mistake = server.write(c.KVDelete("a"))
    server.write(c.KVSet("a", b"1"))
    forged = next(request_ids(undo_operation(mistake, "0123456789"), is_series=False))
    request = make_mocked_request("DELETE", "/v1/kv/a", {REQUEST_ID_HEADER: forged})
    revocation = server.write(c.KVDelete("a"), request_id(request))
    assert await server.undo(mistake) == [f"write {revocation} has changed it since"]

    server.write(c.KVSet("a", b"2"))
    server.write(c.KVDelete("a"), request_id(request))
    assert keys(server) == {"a": b"2"}, "the ID still identifies a retry"


@pytest.mark.parametrize("point", ["10", "soon"])
def test_a_malformed_point_is_explained(point, capsys):
    assert main(["undo", "key/a", "-to", point]) != 0
    assert "-to must be a duration" in capsys.readouterr().err


async def test_a_gap_in_its_range_is_an_obstacle(server, monkeypatch):
    start = time.time()
    index = server.write(c.KVSet("a", b"1"))
    with monkeypatch.context() as patch:
        patch.setattr("node.observability.write_queue.BYTES_MAX", 0)
        server.write(c.KVSet("b", b"1"))
    for reasons in (await server.undo(index), await server.restore("key/", start)):
        assert [reason.endswith("may hide changes: the disk was too slow") for reason in reasons] == [True]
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


async def test_a_plan_across_a_restored_snapshot_is_refused(server):
    server.write(c.KVSet("a", b"1"))
    snapshot = server.machine.snapshot()
    restorer = server.machine.restorer()
    for chunk in snapshot:
        restorer.feed(chunk)
    snapshot.close()
    rolled_back = server.write(batch(a=b"2", c=b"good"))
    then = time.time()
    restored = rolled_back + 1
    restorer.finish(restored, msgspec.json.encode((utc_now().isoformat(), "")))

    (reason,) = await server.undo(rolled_back)
    assert reason.endswith("a snapshot was restored")
    with pytest.raises(Refused, match="a snapshot was restored"):
        await server.restore("key/", then)
    server.store.index = restored
    server.write(batch(a=b"bad", c=b"bad"))
    with pytest.raises(Refused, match="a snapshot was restored"):
        await server.restore("key/", then)
    assert await server.revert(h.PlanUndo(index=restored, selector=h.Selector(prefix="key/"), is_restore=True)) == []
    assert keys(server) == {"a": b"1"}


def registration(address="10.0.0.9", meta="1", url="http://good", status="passing", port=1):
    check = Check("rds", "sql", "sql", status, service_id="db", definition={"HTTP": url})
    instance = ServiceInstance("rds", "db", "db", port=port)
    return c.CatalogRegister(Node("rds", address, meta={"a": meta}), instance, (check,), external=True)


async def unreverted(server, request, viewer=EVERYTHING):
    """Return the objects that prevent a plan, and those that it skips."""
    (page,) = [page async for page in server.pages(request, viewer)]
    return [item.object for item in page.obstacles], [item.object for item in page.skipped]


@pytest.mark.parametrize(
    ("mistake", "expected"),
    [
        ({"port": 2}, ([], [])),
        ({"address": "10.0.0.99"}, (["node/rds"], [])),
        ({"meta": "2"}, (["node/rds"], [])),
        ({"url": "http://bad"}, (["check/rds/sql"], [])),
        ({"status": "critical"}, ([], ["check/rds/sql"])),
        ({"address": "10.0.0.99", "url": "http://bad", "port": 2}, (["check/rds/sql", "node/rds"], [])),
    ],
)
async def test_a_plan_names_the_parts_of_a_registration_that_it_does_not_revert(server, mistake, expected):
    good = server.write(registration())
    assert await unreverted(server, h.PlanUndo(index=good)) == ([], ["node/rds"])
    wrong = server.write(registration(**mistake))
    assert await unreverted(server, h.PlanUndo(index=wrong)) == expected
    for selector in (h.Selector(("service/db",)), h.Selector(prefix="service/")):
        assert await unreverted(server, h.PlanUndo(index=good, selector=selector, is_restore=True)) == expected
    other = h.PlanUndo(index=good, selector=h.Selector(("service/other",)), is_restore=True)
    assert await unreverted(server, other) == ([], [])


@pytest.mark.parametrize(("address", "obstacles"), [("10.0.0.99", ["node/rds"]), (None, [])])
async def test_a_plan_names_a_node_that_has_returned_at_another_address(server, address, obstacles):
    good = server.write(registration())
    server.write(c.DeregisterNode("rds"))
    server.write(registration(address=address) if address else registration())
    request = h.PlanUndo(index=good, selector=h.Selector(("service/db",)), is_restore=True)
    assert (await unreverted(server, request))[0] == obstacles


async def test_a_change_of_a_node_does_not_reveal_its_services(server):
    good = server.write(registration())
    server.write(registration(address="10.0.0.99"))
    viewer = Viewer(compile_rules(parse_rules('node "rds" { policy = "read" }'), DENY))
    request = h.PlanUndo(index=good, selector=h.Selector(("service/db",)), is_restore=True)
    assert await unreverted(server, request, viewer) == ([], [])
    assert await server.changes(service="db", viewer=viewer) == []


@pytest.mark.parametrize(
    ("create", "delete"),
    [
        (lambda id: c.UpsertPolicy(Policy(id, "deploy")), c.DeletePolicy),
        (lambda id: c.UpsertRole(Role(id, "deploy")), c.DeleteRole),
        (lambda id: c.UpsertPreparedQuery(replace(QUERY, id=id)), c.DeletePreparedQuery),
    ],
)
async def test_a_name_that_was_taken_since_is_an_obstacle(server, create, delete):
    created = server.write(create("old"))
    deleted = server.write(delete("old"))
    server.write(create("new"))
    (reason,) = await server.undo(deleted)
    assert "has its name now" in reason
    name = (await server.changes())[-1].object
    assert await server.revert(h.PlanUndo(index=created, selector=h.Selector((name,)), is_restore=True)) == []
