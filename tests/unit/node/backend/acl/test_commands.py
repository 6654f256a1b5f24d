"""The exact permissions of the writes that depend on stored rows, on an agent and on a server."""

import asyncio
from typing import Any
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from node.backend.acl.commands import reads_tree, required_permissions
from node.backend.acl.reading import FilteredBackend, Reader
from node.backend.acl.stored_rows import LocalRows, StoredRows
from node.backend.acl.tokens import hash_secret, principal_of
from node.backend.fairness.scheduler import BATCH_ROWS
from raftstate.acl import WRITE
from raftstate.acl.rules import access_keyword
from raftstate.model.rows.acl import (
    Grants,
    NodeIdentity,
    Role,
    ServiceIdentity,
    TemplatedPolicy,
)
from raftstate.model.rows.catalog import Check, Node, ServiceInstance
from raftstate.model.rows.intention import MODE_KEY, Intention
from raftstate.model.rows.jwt import JwtRequirement
from raftstate.model.rows.kv import Session
from raftstate.state import commands as c
from raftstate.state.acl_grants import resolve
from tests.support.api.acl import ROOT, token_with
from tests.support.api.local_backend import LocalBackend

NODE = Node("n", "10.0.0.1", ROOT, meta={"rack": "1"})
WEB = ServiceInstance("n", "web-1", "web", tags=("blue",))
DB = ServiceInstance("n", "db-1", "db")
OF_WEB = Check("n", "alive", service_id="web-1")
OF_NODE = Check("n", "disk")
INTENTION = Intention("db", "web", ROOT, action="allow")
NEEDS = [
    (c.CatalogRegister(NODE, external=True), ""),
    (c.CatalogRegister(replace(NODE, id="other")), "node:n"),
    (c.CatalogRegister(replace(NODE, meta={})), "node:n"),
    (c.CatalogRegister(replace(NODE, meta={}), skip_node_update=True), ""),
    (c.CatalogRegister(replace(NODE, node="m"), skip_node_update=True), "node:m"),
    (c.CatalogRegister(replace(NODE, node="m"), external=True), "node:m node:n"),
    (c.CatalogRegister(replace(NODE, node="N"), external=True), "node:N node:n"),
    (c.CatalogRegister(NODE, replace(DB, id="new"), (Check("n", "new", service_id="new"),)), "service:db"),
    (c.CatalogRegister(NODE, DB, (replace(OF_WEB, check_id="new"),)), "service:db service:web"),
    (c.CatalogRegister(NODE, None, (Check("m", "new"),)), "node:m"),
    (c.RegisterService(replace(WEB, service="db")), "service:db service:web"),
    (c.RegisterCheck(OF_WEB), "service:web"),
    (c.RegisterCheck(replace(OF_WEB, service_id="db-1")), "service:db service:web"),
    (c.RegisterCheck(replace(OF_WEB, service_id="")), "node:n service:web"),
    (c.RegisterCheck(replace(OF_NODE, service_id="web-1")), "node:n service:web"),
    (c.RegisterCheck(Check("n", "new", service_id="unknown")), "node:n"),
    (c.DeregisterService("n", "web-1"), "service:web"),
    (c.DeregisterService("n", "unknown"), "node:n"),
    (c.DeregisterCheck("n", "alive"), "service:web"),
    (c.DeregisterCheck("n", "disk"), "node:n"),
    (c.UpsertIntention(replace(INTENTION, destination_name="db-1")), "intention:db intention:web"),
    (c.UpsertIntention(Intention("web", "db:one"), resolve=False), "intention:db"),
    (c.DeleteIntention(ROOT), "intention:web"),
    (c.SetConfigEntry("service-defaults", "web", {"Meta": {MODE_KEY: "record"}}), "service:web"),
    (c.SetConfigEntry("service-defaults", "web", {"Meta": {MODE_KEY: "audit"}}), "intention:web service:web"),
    (c.SetConfigEntry("service-resolver", "web", {"Redirect": {"Service": "db"}}), "service:db:read service:web"),
    (c.Txn((c.TxnNode("get", replace(NODE, node="")),)), "node:n:read"),
    (c.Txn((c.TxnService("get", WEB), c.TxnCheck("get", OF_NODE))), "node:n:read service:web:read"),
    (c.Txn((c.TxnService("set", replace(WEB, service="")),)), "service:web"),
    (c.Batch((c.BatchChange(c.DeleteRole(ROOT)), c.BatchChange(c.KVDelete("k")))), "acl: key:k"),
]
"""Each command, with the resources to which it needs write access, unless read access is stated."""


async def stored_state(*more: Any) -> LocalBackend:
    backend = LocalBackend()
    for command in (
        c.CatalogRegister(NODE, WEB, (OF_WEB, OF_NODE)),
        c.RegisterService(DB),
        c.UpsertIntention(INTENTION),
        *more,
    ):
        (await backend.apply(command)).unwrap()
    return backend


async def assert_needs(backend: LocalBackend, command: Any, expected: str) -> None:
    async def query(name: str, params: dict) -> Any:
        return (await backend.query(name, params)).value

    for rows in (StoredRows(query), LocalRows(query, lambda: backend.machine.store)):
        needed = await required_permissions(command, rows)
        words = {
            f"{item.resource}:{item.name}:{access_keyword(item.access)}".removesuffix(":write") for item in needed
        }
        assert words == set(expected.split()), command


async def test_a_write_needs_the_permissions_for_all_that_it_creates_or_replaces_and_no_others() -> None:
    backend = await stored_state()
    for command, expected in NEEDS:
        await assert_needs(backend, command, expected)


async def test_other_work_runs_while_a_large_batch_is_authorized() -> None:
    names = [f"service-{number}" for number in range(3 * BATCH_ROWS)]
    batch = c.Batch(tuple(c.BatchChange(c.DeleteConfigEntry("service-resolver", name), None) for name in names))
    other_work = asyncio.create_task(asyncio.sleep(0))
    needed = await required_permissions(batch, StoredRows(AsyncMock(return_value=[])))
    assert other_work.done()
    assert [item.name for item in needed] == names


async def test_a_write_in_another_spelling_needs_the_stored_spelling_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(StoredRows, "ignores_case", AsyncMock(return_value=True))
    backend = await stored_state()
    await assert_needs(backend, c.CatalogRegister(Node("N", "10.0.0.2"), external=True), "node:N node:n")
    unchanged = c.CatalogRegister(replace(NODE, node="N"), external=True, skip_node_update=True)
    needed = await required_permissions(
        unchanged, LocalRows(AsyncMock(return_value="n"), lambda: backend.machine.store)
    )
    assert [item.name for item in needed] == ["N"], "its ID belongs to the same node, which is not renamed"
    for name in ("a", "z"):
        await assert_needs(backend, c.CatalogRegister(replace(NODE, node=name), external=True), f"node:{name} node:n")
    audit = c.SetConfigEntry("service-defaults", "Web", {"Meta": {MODE_KEY: "audit"}})
    await assert_needs(backend, audit, "service:Web service:web intention:Web intention:web")
    replaced = StoredRows(AsyncMock(side_effect=lambda query, _: {"Name": "WEB"} if query == "config.get" else []))
    needed = await required_permissions(c.DeleteConfigEntry("service-defaults", "web"), replaced)
    assert [item.name for item in needed] == ["web", "WEB"]


@pytest.mark.parametrize(
    ("ignores_case", "name", "expected"), [(True, "N", ["N", "n"]), (True, "n", ["n"]), (False, "N", ["N"])]
)
async def test_a_node_needs_its_stored_spelling_only_where_case_is_ignored(
    monkeypatch: pytest.MonkeyPatch, ignores_case: bool, name: str, expected: list[str]
) -> None:
    monkeypatch.setattr(StoredRows, "ignores_case", AsyncMock(return_value=ignores_case))
    backend = await stored_state()
    stored = LocalRows(AsyncMock(), lambda: backend.machine.store)
    needed = await required_permissions(c.SessionCreate(Session(ROOT, name)), stored)
    assert [item.name for item in needed] == expected


@pytest.mark.parametrize(("ignores_case", "expected"), [(True, "service:Web service:web"), (False, "service:Web")])
async def test_an_entry_needs_the_other_spellings_only_where_case_is_ignored(
    monkeypatch: pytest.MonkeyPatch, ignores_case: bool, expected: str
) -> None:
    monkeypatch.setattr(StoredRows, "ignores_case", AsyncMock(return_value=ignores_case))
    await assert_needs(await stored_state(), c.SetConfigEntry("service-defaults", "Web", {}), expected)


def test_only_the_read_of_a_tree_returns_keys_that_it_does_not_name() -> None:
    ops = (c.TxnKV("get-tree", "a"), c.TxnKV("get", "a"), c.TxnKV("delete-tree", "a"), c.TxnNode("get", NODE))
    assert [reads_tree(op) for op in ops] == [True, False, False, False]


async def test_only_an_intentions_entry_that_can_deny_needs_the_other_spellings() -> None:
    backend = await stored_state()
    allow = {"Name": "db", "Action": "allow"}
    jwt = {"Providers": [{"Name": "okta"}]}
    await assert_needs(backend, c.SetConfigEntry("service-intentions", "Web", {"Sources": [allow]}), "intention:Web")
    for entry in (
        {"Sources": [allow, {"name": "api", "action": "deny"}]},
        {"Sources": [{"Name": "db", "Permissions": [{"Action": "allow", "HTTP": {"PathExact": "/"}}]}]},
        {"Sources": [allow | {"Ports": ["admin"]}]},
        {"Sources": [allow | {"JWT": jwt}]},
        {"Sources": [allow], "JWT": jwt},
        {"Sources": "invalid"},
    ):
        command = c.SetConfigEntry("service-intentions", "Web", entry)
        await assert_needs(backend, command, "intention:Web intention:web")


async def test_clearing_a_jwt_requirement_denies_nothing() -> None:
    backend = await stored_state()
    allow = Intention(source_name="db", destination_name="Web", action="allow", jwt=JwtRequirement())
    for command in (
        c.UpsertIntention(allow, resolve=False),
        c.SetConfigEntry("service-intentions", "Web", {"Sources": [{"Name": "db", "Action": "allow"}], "JWT": {}}),
    ):
        await assert_needs(backend, command, "intention:Web")


async def test_an_empty_jwt_that_later_sources_would_inherit_needs_the_other_spellings() -> None:
    await assert_needs(await stored_state(), c.SetEntryJwt("Web", JwtRequirement()), "intention:Web intention:web")


async def test_selectors_apply_to_the_visible_rows_and_do_not_reveal_the_others() -> None:
    backend = await stored_state(c.RegisterNode(Node("m", "10.0.0.2")))
    denials = ('service "db" { policy = "deny" }', 'node "hidden" { policy = "deny" }')
    reads = FilteredBackend(backend, Reader(principal_of(Grants("id", rules=denials), WRITE), AsyncMock()))
    assert [row.node for row in (await reads.query("catalog.nodes", {"node_meta": NODE.meta})).raw] == ["n"]
    assert (await reads.query("catalog.services", {"node_meta": NODE.meta})).value == {"web": ["blue"]}
    for service in ("web", "db"):
        assert (await reads.query("health.service", {"service": service, "tags": ["absent"]})).filtered == (
            service == "db"
        )


async def test_a_token_has_what_its_role_grants_in_this_datacenter() -> None:
    role = Role(
        ROOT,
        "role",
        service_identities=(ServiceIdentity("web", ("dc1",)),),
        node_identities=(NodeIdentity("n", "dc1"),),
        templated_policies=(TemplatedPolicy("builtin/dns", None, ("dc1",)),),
    )
    backend = await stored_state(c.UpsertRole(role))
    key = hash_secret(await token_with(backend, "", roles=(ROOT,)))
    for datacenter, count in (("DC1", 1), ("dc2", 0)):
        grants = resolve(backend.machine.store, key, datacenter).value
        assert list(map(len, (grants.rules, grants.service_identities, grants.node_identities))) == [count] * 3
        await token_with(backend, "")
        assert resolve(backend.machine.store, key, datacenter).value is grants, "another token does not change it"


async def test_exempting_a_service_from_the_meshs_authorizer_needs_the_mesh_permission() -> None:
    def defaults(name: str, **fields: Any) -> c.SetConfigEntry:
        return c.SetConfigEntry("service-defaults", name, fields)

    admin_port = [{"Name": "admin", "Protocol": "tcp"}]
    await assert_needs(await stored_state(), defaults("web", Protocol="tcp"), "service:web")
    server = {"GrpcService": {"Target": {"Service": {"Name": "opa"}}}}
    extension = {"Name": "builtin/ext-authz", "Arguments": {"Config": server}}
    shared = {"Config": {"protocol": "http"}, "EnvoyExtensions": [extension]}
    backend = await stored_state(
        c.SetConfigEntry("proxy-defaults", "global", shared),
        defaults("db", Protocol="tcp"),
        defaults("api", Protocol="http", Ports=admin_port),
    )
    for command in (
        defaults("web", Protocol="tcp"),
        defaults("web", protocol="tcp"),
        defaults("web", Protocol="http", Ports=admin_port),
        defaults("api", Protocol="tcp", Ports=admin_port),
        defaults("api", Ports=[{"Name": "main", "Protocol": "tcp"}]),
    ):
        await assert_needs(backend, command, f"service:{command.name} mesh:")
    for command in (
        defaults("web", Protocol="grpc"),
        defaults("db", Protocol="tcp", MaxInboundConnections=5, Ports=admin_port),
        defaults("api", Protocol="http2", Ports=admin_port),
        defaults("opa", Protocol="tcp"),
    ):
        await assert_needs(backend, command, f"service:{command.name}")
