"""Undoing generated writes in reverse order passes through every earlier state, and so does a restore."""

import random
import time
import uuid

import msgspec
import pytest

from node.backend.protocol import history_rpcs as h
from node.observability.history.rows import row_of
from raftstate.model.rows.acl import Policy, Role
from raftstate.model.rows.catalog import Node, ServiceInstance
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.jwt import JwtRequirement
from raftstate.model.rows.prepared_query import PreparedQuery, ServiceQuery
from raftstate.state import commands as c
from raftstate.state import levels
from raftstate.state.entry_fields import meta_of
from raftstate.state.entry_jwt import stored_jwt
from raftstate.state.prepared_queries import PreparedQueries
from tests.support.state.history import Recorded

SERVICES = ("web", "api", "db")
JWTS = [{"Providers": [{"Name": name}]} for name in ("okta", "dex")]
METAS = [{}, {"owner": "ci"}, {"owner": "ops"}]
STAMPS = ("CreateIndex", "ModifyIndex", "CreatedAt", "UpdatedAt", "Position")


def fields(row):
    return {name: value for name, value in msgspec.to_builtins(row).items() if name not in STAMPS}


def content(store):
    tables = (store.kv, store.intentions, store.config_entries, store.acl_policies, store.acl_roles)
    rows = {(table.name, key): fields(row) for table in tables for key, row in table.rows.items()}
    return rows | {("entry", name): (stored_jwt(store, name), meta_of(store, name)) for name in SERVICES}


def key(rng):
    return f"{rng.choice('ab')}/{rng.randrange(4)}"


def single_write(rng, store):
    pick = rng.choice
    service = pick(SERVICES)
    new_id = str(uuid.UUID(int=rng.getrandbits(128)))
    intention_id = pick([new_id, *store.intentions.by_id][:3])
    intention = Intention(
        pick((*SERVICES, "*", "web:web-1")),
        service,
        intention_id,
        action=pick(("allow", "deny")),
        jwt=msgspec.convert(pick((None, None, {}, *JWTS)), JwtRequirement | None),
        meta=pick(METAS),
        ports=pick((msgspec.UNSET, (), ("admin",))),
    )
    policies = tuple(id for id in store.acl_policies.rows if rng.random() < 0.5)
    return pick(
        (
            c.KVSet(key(rng), rng.randbytes(rng.randrange(3)), pick((0, 2**64 - 1))),
            c.KVDelete(key(rng)),
            c.UpsertIntention(intention, resolve=False),
            c.UpsertIntention(intention, resolve=False),
            c.DeleteIntention(id=intention_id),
            c.SetConfigEntry("service-defaults", service, {"Protocol": pick(("http", "tcp"))}),
            c.SetConfigEntry("service-resolver", service, {"ConnectTimeout": pick(("1s", "250ms"))}),
            c.SetConfigEntry("service-splitter", service, {"Splits": [{"Weight": 100, "Service": pick(SERVICES)}]}),
            c.DeleteConfigEntry(f"service-{pick(('defaults', 'resolver', 'splitter', 'intentions'))}", service),
            c.UpsertPolicy(Policy(pick("pq"), pick(("one", "two", "three")), rules=pick(("", 'acl = "read"')))),
            c.DeletePolicy(pick("pq")),
            c.UpsertRole(Role(pick("rs"), pick(("one", "two", "three")), policies=policies)),
            c.DeleteRole(pick("rs")),
        )
    )


def any_write(rng, store):
    folder = rng.choice(("a/", "b/"))
    sources = [{"Name": name, "Action": rng.choice(("allow", "deny"))} for name in rng.sample(SERVICES, 2)]
    match rng.randrange(12):
        case 0:
            return c.Batch(tuple(c.BatchChange(c.KVSet(f"{folder}{number}", b"x"), None) for number in range(70)))
        case 1:
            return c.KVDeleteTree(folder)
        case 2:
            before, after = (c.TxnKV("set", key(rng), rng.randbytes(1)) for _ in range(2))
            return c.Txn((before, c.TxnKV("delete-tree", folder), after))
        case 3:
            entry = {"Sources": sources} | rng.choice(({}, {"JWT": JWTS[0]})) | {"Meta": rng.choice(METAS)}
            return c.SetConfigEntry("service-intentions", rng.choice(SERVICES), entry)
        case 4 | 5:
            return c.Batch(tuple(c.BatchChange(single_write(rng, store), None) for _ in range(4)))
    return single_write(rng, store)


def has_dangling_link(store):
    return any(id not in store.acl_policies.rows for role in store.acl_roles.rows.values() for id in role.policies)


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr("node.observability.history.capture.PART_KEYS_MAX", 30)
    monkeypatch.setattr("node.observability.history.undo.PART_KEYS_MAX", 40)


@pytest.mark.parametrize("seed", range(8))
async def test_undoing_in_reverse_order_restores_each_state(tmp_path, seed):
    rng = random.Random(seed)
    server = Recorded(tmp_path)
    earlier = []

    async def undo_last():
        index, command, state = earlier.pop()
        assert await server.undo(index) == [], command
        assert content(server.store) == state, command

    for _ in range(60):
        state = content(server.store)
        command = any_write(rng, server.store)
        index = server.apply(command).index
        if content(server.store) != state:
            earlier.append((index, command, state))
        if has_dangling_link(server.store):  # no write can restore a role's link to a deleted policy
            await undo_last()
    assert len(earlier) > 15
    while earlier:
        await undo_last()


def catalog_write(rng, store):
    node = rng.choice(("ext-1", "ext-2"))
    name = rng.choice(SERVICES)
    query = PreparedQuery(f"id-{name}", ServiceQuery(rng.choice(SERVICES)), name)
    instance = ServiceInstance(node, name, name, port=rng.randrange(1, 3))
    return rng.choice(
        (
            c.CatalogRegister(Node(node, "10.0.0.1"), instance, external=True),
            c.CatalogRegister(Node(node, "10.0.0.1"), instance, external=True),
            c.DeregisterService(node, name),
            c.DeregisterNode(node),
            c.UpsertPreparedQuery(query, new=query.id not in store.of(PreparedQueries).rows),
            c.DeletePreparedQuery(query.id),
        )
    )


def pair_of(intention):
    return intention.source_name, intention.destination_name


def restorable(key, row, store):
    """No write can restore a role's link to a deleted policy."""
    if key[0] != h.ROLE or row is None:
        return row
    return row | {"Policies": tuple(id for id in row["Policies"] if id in store.acl_policies.rows)}


def objects(store):
    """Return the content of all objects by their kinds, and by what identifies them."""
    named = {
        **{(h.KEY, key): row for key, row in store.kv.rows.items()},
        **{(h.INTENTION, pair_of(row)): row for row in store.intentions.rows.values()},
        **store.config_entries.rows,
        **{(h.POLICY, key): row for key, row in store.acl_policies.rows.items()},
        **{(h.ROLE, key): row for key, row in store.acl_roles.rows.items()},
        **{(h.QUERY, key): row for key, row in store.of(PreparedQueries).rows.items()},
        **{(h.SERVICE, key): row for key, row in store.services.rows.items()},
    }
    return {key: fields(row) for key, row in named.items()}


def shown(pages):
    """Return the content that a plan promises, in the form of `objects`."""
    promised = {}
    for item in (item for page in pages for item in page.reversals):
        current, target = (row_of(item.kind, side) for side in (item.current, item.target))
        row = current or target
        if item.kind == h.SERVICE:
            promised[item.kind, (row.service.node, row.service.id)] = target and fields(target.service)
        elif item.kind == h.INTENTION:
            promised[item.kind, pair_of(row)] = target and fields(target)
        else:
            name = row.id if item.kind in (h.POLICY, h.ROLE, h.QUERY) else item.name
            promised[item.kind, name] = target and fields(target)
    return promised


@pytest.mark.parametrize("seed", range(12))
async def test_a_restore_returns_the_selection_to_its_time_and_writes_what_it_has_shown(tmp_path, seed):
    rng = random.Random(seed)
    server = Recorded(tmp_path)
    moments = []
    restored = 0
    for _ in range(12):
        for _ in range(8):
            server.apply(rng.choice((any_write, any_write, catalog_write))(rng, server.store))
            moments.append((time.time(), objects(server.store)))
        time_s, then = rng.choice(moments)
        prefix = rng.choice(
            (
                "key/",
                "key/a/",
                "key/b/1",
                "policy/",
                "service/",
                "prepared-query/",
                "service-resolver/",
                "intention/",
                "role/",
            )
        )
        kind, _, start = prefix.partition("/")
        before = objects(server.store)
        selected = {key for key in {*before, *then} if key[0] == kind and (not start or key[1].startswith(start))}
        changed = {key for key in selected if then.get(key) != before.get(key)}
        differences = {key: restorable(key, then.get(key), server.store) for key in changed}

        request = h.PlanUndo(selector=h.Selector(prefix=prefix), is_restore=True, time=time_s)
        assert shown([page async for page in server.pages(request)]) == differences
        assert await server.revert(request) == []
        assert objects(server.store) == {key: row for key, row in (before | differences).items() if row}
        restored += len(differences)
    assert restored


async def test_a_write_from_before_the_upgrade_is_undone_with_the_entrys_meta(tmp_path):
    server = Recorded(tmp_path)
    server.apply(c.KVSet(levels.KEY, b"9"))
    sources = [{"Name": "web", "Action": "allow"}]
    server.apply(c.SetConfigEntry("service-intentions", "db", {"Sources": sources, "Meta": METAS[1], "JWT": JWTS[0]}))
    state = content(server.store)
    entry = {"Sources": sources, "Meta": METAS[2], "JWT": JWTS[1]}
    index = server.apply(c.SetConfigEntry("service-intentions", "db", entry)).index
    server.apply(c.KVSet(levels.KEY, b"10"))
    assert await server.undo(index) == []
    assert content(server.store)["entry", "db"] == state["entry", "db"]
