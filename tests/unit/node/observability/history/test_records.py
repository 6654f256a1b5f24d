"""What the history records, who may read it, and what an undo refuses."""

import asyncio
import errno
import json
import os
import time
from unittest import mock

import pytest
from msgspec.structs import replace

from node.api.http.endpoints.history.diff import LINES_MAX, diff
from node.backend.protocol.history_rpcs import CAUSES, TOO_EARLY, ListHistory, PlanUndo, Selector
from node.errors import NodeError, Refused
from node.observability.history import recorder
from node.observability.history.archive import Archive
from node.observability.history.listing import list_history
from node.observability.history.selection import Viewer
from raftstate.acl import DENY, compile_rules, parse_rules
from raftstate.model.rows import new_defaults
from raftstate.model.rows.acl import Policy, Token
from raftstate.model.rows.canary import Canary, Schedule
from raftstate.model.rows.catalog import Check, Node, ServiceInstance
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.kv import Session
from raftstate.model.values.operations import request_ids
from raftstate.state import commands as c
from tests.support.promises import eventually
from tests.support.state.history import EVERYTHING, Recorded

PEM = b"-----BEGIN EC PRIVATE KEY-----\nabc"
ROLLOUT = Canary("api", "1", "version=2", "", Schedule((10.0, 100.0), 60.0, 1), state="running", step=1)


@pytest.fixture
def server(tmp_path):
    made = Recorded(tmp_path)
    made.write(c.RegisterNode(Node("n1", "10.0.0.1")))
    return made


def viewer(rules, needs_list=False):
    return Viewer(compile_rules(parse_rules(rules), DENY), needs_list)


def register(server, service):
    server.write(c.RegisterService(ServiceInstance(node="n1", id=f"{service}-1", service=service)))


async def test_a_timeline_has_instances_transitions_configuration_and_canaries(server):
    register(server, "api")
    register(server, "db")
    for status, output in (("passing", "ok"), ("critical", "refused"), ("critical", "again"), ("passing", "ok")):
        server.write(c.RegisterCheck(Check("n1", "http", "http", status, output=output, service_id="api-1")))
    server.write(c.RegisterCheck(Check("n1", "disk", "disk", "warning")))
    server.write(c.UpsertIntention(Intention("web", "*", "id", action="deny")))
    index = server.write(c.SetCanary(ROLLOUT))
    server.write(c.SetCanary(replace(ROLLOUT, state="rolled-back", reason="errors", modify_index=index)))
    server.write(c.DeregisterService("n1", "api-1"))
    assert [(item.object, item.action, item.detail) for item in await server.changes(service="api")] == [
        ("service/api", "registered", ""),
        ("check/n1/http", "critical", "refused"),
        ("check/n1/http", "passing", "ok"),
        ("check/n1/disk", "warning", ""),
        ("intention/web/*", "created", ""),
        ("canary/api", "running", "version=2 gets 10% of the calls"),
        ("canary/api", "rolled-back", "version=2 gets 0% of the calls: errors"),
        ("service/api", "deregistered", ""),
    ]
    assert await server.changes(service="api", viewer=viewer('node "n1" { policy = "read" }')) == []


async def test_tokens_locks_and_vault_are_recorded_without_their_values(server):
    token = server.write(c.UpsertToken(Token("accessor", "0" * 64, description="deploy")))
    server.write(c.SessionCreate(Session("s", "n1", node_checks=(), behavior="delete")))
    server.write(c.KVLock(key="leader", value=b"a", session="s"))
    ended = server.write(c.SessionDestroy("s"))
    server.write(c.KVSet("vault/core", b"a"))
    changes = (await server.changes())[1:]
    assert [(item.object, item.action, item.before, item.after, item.cause) for item in changes] == [
        ("token/accessor", "created", None, None, ""),
        ("key/leader", "created", None, None, "locked"),
        ("key/leader", "deleted", None, None, "locked"),
        ("key/vault/core", "created", None, None, "vault"),
    ]
    assert await server.changes("token/accessor", viewer=viewer('operator = "write"')) == []
    assert await server.undo(token) == ["the history keeps no copy of any token"]
    assert await server.undo(ended) == ["a value is not kept while a session holds its lock"]
    assert await server.undo(server.write(c.KVDeleteTree("vault/"))) == []
    assert "vault/core" in server.store.kv.rows


def failing_disk(code):
    return mock.patch.object(Archive, "append", side_effect=OSError(code, os.strerror(code)))


async def test_a_full_disk_leaves_a_gap_and_a_warning_but_other_errors_fail_the_job(server, caplog, monkeypatch):
    monkeypatch.setattr(recorder, "BATCH_S", 0)
    job = asyncio.create_task(server.recorder.run())
    with failing_disk(errno.ENOSPC):
        server.write(c.KVSet("lost"))
        await eventually(lambda: job.done() or "free some disk space" in caplog.text)
    assert not job.done()
    assert "No space left" in server.recorder.error
    coverage = await server.recorder.use(Archive.coverage)
    assert [gap.reason for gap in coverage.gaps] == ["the history could not be written"]
    assert not server.recorder.error

    with failing_disk(errno.EACCES):
        server.write(c.KVSet("denied"))
        with pytest.raises(NodeError, match="Permission denied"):
            await job


async def test_a_private_key_is_never_kept(server):
    created = server.write(c.KVSet("tls", PEM))
    assert await server.undo(created) == []
    assert await server.undo(created + 1) == ["a value with a private key is never kept"]
    assert [(item.before, item.after) for item in await server.changes("key/tls")] == [(None, None)] * 2


async def test_values_are_kept_only_after_opting_in(server):
    server.write(c.KVDelete(new_defaults.KEY))
    first = server.write(c.KVSet("a", b"1"))
    server.write(c.SetConfigEntry("mesh", "mesh", {"NewDefaults": {"history-values": True}}))
    server.write(c.KVSet("a", b"2"))
    assert [bool(item.after) for item in await server.changes("key/a")] == [False, True]
    assert [entry.can_undo for entry in (await server.listing("key/a")).entries] == [True, False]
    assert await server.undo(first) == ["the cluster did not keep old values at that time"]


async def test_a_token_learns_nothing_of_what_it_may_not_read(server):
    reader = viewer('key_prefix "app/" { policy = "read" } key "app/secret" { policy = "deny" }')
    hidden = server.write(c.KVSet("app/secret", b"1"))
    server.write(c.UpsertPolicy(Policy("p", "deploy")))
    server.write(c.SetConfigEntry("service-defaults", "api", {}))
    server.write(c.KVSet("app/open", b"1"))
    tree = server.write(c.KVDeleteTree("app/"))
    listing = await server.listing(viewer=reader, limit=2)
    assert [([item.name for item in row.changes], row.omitted) for row in listing.entries] == [(["app/open"], 0)] * 2
    assert not listing.more
    assert await server.listing("key/app/secret", viewer=reader) == await server.listing("key/none", viewer=reader)
    assert await server.changes(viewer=replace(reader, needs_list=True)) == []
    for index in (hidden, 999):
        with pytest.raises(Refused, match=f"has no write {index}"):
            await server.undo(index, reader)
    assert await server.undo(tree, reader) == ["its old values need write permission"]
    assert await server.undo(tree, viewer('key "app/open" { policy = "write" }')) == []
    assert "app/secret" not in server.store.kv.rows


async def test_an_undo_names_the_later_write_or_the_owner(server):
    first = server.write(c.KVSet("a", b"1"))
    second = server.write(c.KVSet("a", b"2"))
    assert await server.undo(first) == [f"write {second} has changed it since"]
    server.write(c.SessionCreate(Session("s", "n1", node_checks=())))
    server.write(c.KVLock(key="a", value=b"2", session="s"))
    assert await server.undo(second) == ["a session holds its lock"]
    resolver = server.write(c.SetConfigEntry("service-resolver", "api", {}))
    server.write(c.SetCanary(ROLLOUT))
    assert "the canary rollout of api" in (await server.undo(resolver))[0]


async def test_a_change_of_only_the_flags_is_a_conflict_and_can_be_undone(server):
    first = server.write(c.KVSet("a", b"1", flags=1))
    second = server.write(c.KVSet("a", b"1", flags=2))
    assert await server.undo(first) == [f"write {second} has changed it since"]
    assert await server.undo(second) == []
    assert server.store.kv.rows["a"].flags == 1


async def test_a_conflict_with_an_older_row_names_the_restore(server):
    server.write(c.KVSet("a", b"1"))
    saved = server.store.kv.rows["a"]
    server.write(c.KVSet("a", b"2"))
    deleted = server.write(c.KVDelete("a"))
    server.store.kv.put("a", saved)
    assert await server.undo(deleted) == ["a restored snapshot has changed it since"]


def test_what_an_agent_does_on_its_own_is_not_attributed_to_its_token():
    assert EVERYTHING.actor('{"Origin":"agent","AccessorID":"1","Node":"n1"}').who_and_where == "agent from n1"


async def test_a_series_is_one_entry_and_is_undone_from_any_of_its_writes(server):
    server.write(c.KVSet("same", b"1"))
    ids = request_ids("a" * 32, is_series=True)
    first, *_ = [server.write(c.KVSet(key, b"1"), next(ids)) for key in ("a", "same", "b")]
    server.write(c.KVSet("other", b"1"))
    server.write(c.KVSet("c", b"1"), next(ids))
    assert [len(entry.changes) for entry in (await server.listing(prefix="key/")).entries] == [3, 1, 1]
    for _ in range(2):
        assert await server.undo(first) == []
        assert list(server.store.kv.order.keys_from("a")) == ["other", "same"]


def test_a_diff_shows_the_part_that_differs_and_is_bounded():
    assert diff({"Value": "a\nb\nc"}, {"Value": "a\nB\nc"}) == ["  Value:", "-   b", "+   B"]
    assert [line[-4:] for line in diff({"V": "x" * 999 + "old"}, {"V": "x" * 999 + "new"})] == ['old"', 'new"']
    assert len(diff({"V": "a\nb\n" * 50_000}, {"V": "c\nd\n" * 50_000})) == LINES_MAX + 1


def test_a_diff_of_one_line_json_shows_each_field():
    old, new = ({"V": json.dumps({"a": number, "pad": "x" * 999, "z": [number]})} for number in (1, 2))
    assert diff(old, new) == ["- V.a: 1", "+ V.a: 2", "- V.z[0]: 1", "+ V.z[0]: 2"]
    assert diff({"V": '{"a":1}'}, {"V": '{"a": 1}'}) != []
    assert diff({"V": "[" * 9999}, {"V": "[1]"}) != []


async def test_a_listing_says_that_a_write_has_changed_more(server, monkeypatch):
    monkeypatch.setattr("node.observability.history.capture.PART_KEYS_MAX", 2)
    ids = request_ids("a" * 32, is_series=True)
    for key in ("app/x", "app/y", "app/z"):
        server.write(c.KVSet(key), next(ids))
    server.write(c.KVDeleteTree("app/"))

    async def flags(*objects, **options):
        return [entry.has_others for entry in (await server.listing(*objects, **options)).entries]

    assert await flags("key/app/x") == await flags("key/app/z") == [True, True]
    assert await flags(prefix="key/app/") == [False, False]
    assert await flags("key/app/x", viewer=viewer('key "app/x" { policy = "read" }')) == [False, False]


async def test_pages_and_a_search(server):
    indexes = [server.write(c.KVSet(f"Shop/App/{number}")) for number in range(5)]
    query = ListHistory(selector=Selector(search="app/"), limit=3)
    first = await list_history(server.recorder, EVERYTHING, query)
    second = await list_history(server.recorder, EVERYTHING, replace(query, before=first.next_before))
    assert [entry.index for entry in (*first.entries, *second.entries)] == indexes[::-1]
    assert not second.more
    for author, count in (("unknown", 3), ("alice", 0)):
        assert len((await list_history(server.recorder, EVERYTHING, replace(query, author=author))).entries) == count


async def test_a_search_ends_at_its_deadline(server, monkeypatch):
    server.write(c.KVSet("password", b"hunter2"))
    monkeypatch.setattr("node.observability.history.listing.SEARCH_S_MAX", -1)
    with pytest.raises(Refused, match="takes too long: name an object"):
        await server.listing(viewer=viewer(""))


async def test_old_values_need_write_permission(server):
    reader, writer = (viewer(f'key_prefix "" {{ policy = "{access}" }}') for access in ("read", "write"))
    server.write(c.KVSet("password", b"hunter2"))
    deleted = server.write(c.KVDelete("password"))
    listing = await server.listing(viewer=reader)
    assert ("hunter2" in repr(listing), [entry.can_undo for entry in listing.entries]) == (False, [False, False])
    assert await server.undo(deleted, reader) == ["its old values need write permission"]
    assert "hunter2" in repr(await server.listing(viewer=writer))
    assert await server.undo(deleted, writer) == []


async def test_a_token_cannot_reach_the_values_that_a_key_had_before_it_was_created(server):
    rules = 'key_prefix "" { policy = "write" } service_prefix "" { policy = "write" intentions = "write" }'
    server.write(c.KVSet("password", b"hunter2"))
    before_s = time.time()
    overwritten = server.write(c.KVSet("password", b"current"))
    allowed = server.write(c.UpsertIntention(Intention("web", "db", "1", action="allow"), resolve=False))
    created_at = server.write(c.KVSet("other", b""))
    newer, administrator = (
        replace(viewer(text), created_at=created_at) for text in (rules, f'{rules} acl = "write"')
    )
    deleted = server.write(c.KVDelete("password"))

    listing = await server.listing("key/password", viewer=newer)
    assert ("hunter2" in repr(listing), "current" in repr(listing)) == (False, True)
    assert [entry.can_undo for entry in listing.entries] == [True, False, False]
    restore = PlanUndo(selector=Selector(("key/password",)), is_restore=True, time=before_s)
    assert "hunter2" not in repr([page async for page in server.pages(restore, newer)])
    assert await server.undo(deleted, newer) == await server.undo(allowed, newer) == []
    assert await server.undo(overwritten, newer) == await server.revert(restore, newer) == [CAUSES[TOO_EARLY]]
    assert await server.revert(restore, administrator) == []
    assert server.store.kv.rows["password"].value == b"hunter2"
