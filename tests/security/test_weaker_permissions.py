"""A server refuses each request of an agent whose token has every permission but one, which is a level too low.

The permissions of operator RPCs and queries come from their declarations, which `test_access_decisions` pins. Those
of writes and of the other methods are listed here, independently of the code that checks them.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, patch

import msgspec
import pytest
from msgspec.structs import replace

import node.server.node  # noqa: F401 - it imports the declarations of all RPCs
from node.backend.acl.agent_calls import RpcAuthorizer
from node.backend.acl.commands import required_permissions
from node.backend.acl.queries import QUERIES
from node.backend.acl.readable import Rule
from node.backend.acl.reading import FilteredBackend, Reader
from node.backend.acl.stored_rows import LocalRows, StoredRows
from node.backend.acl.tokens import Principal, principal_of
from node.backend.protocol import wire
from node.backend.protocol.declarations import RPCS, Callers, Need, spec_of
from node.backend.protocol.operator_rpcs import OpenSecrets, WriteAcl, WriteBatch
from node.backend.rpc.methods import Call
from node.errors import BadRequest, Refused
from node.security.tls.contexts import Peer
from node.server.acl_management.acl_writes import AclWrites
from node.server.acl_management.batch_writes import BatchWrites
from raftstate.acl import DENY, DENY_ALL
from raftstate.acl.rules import access_keyword
from raftstate.entries import KINDS
from raftstate.model.rows.acl import Grants, Policy, Role, Token
from raftstate.model.rows.catalog import Check, Node, ServiceInstance, ServiceProxy
from raftstate.model.rows.intention import AUDIT, MODE_KEY, Intention
from raftstate.model.rows.kv import Session
from raftstate.model.wire import to_msgpack
from raftstate.state import commands as c
from raftstate.state.families import handlers
from tests.support.api.access_decisions import AGENT, PARAMS, RECORD
from tests.support.api.permissions import Grant, all_but, only
from tests.support.api.server_parts import server_rpc, server_writes
from tests.support.state.log import Log

ID = "00000000-0000-4000-8000-000000000001"
NEW_ID = "00000000-0000-4000-8000-000000000002"
NODE = Node("n1", "address-of-n1", ID)
WEB = ServiceInstance("n1", "web-1", "web")
PROXY = ServiceInstance("n1", "p-1", "proxy", kind="connect-proxy", port=1, proxy=ServiceProxy("web"))
WEB_CHECK = Check("n1", "web-check", service_id="web-1")
NODE_CHECK = Check("n1", "node-check")
INTENTION = Intention(id=ID, source_name="app", destination_name="web", action="allow")
SYNC = "k8s-sync-prod"
SPLITS = {"Splits": [{"Weight": 50}, {"Weight": 50, "Service": "db"}]}
EVENT = b'{"Name": "deploy"}'
KV_READS = ("get", "get-or-empty", "get-tree", "check-index", "check-session", "check-not-exists")


def example(kind: type[Any], **fields: Any) -> Any:
    """Return a command or a row whose other required fields are empty."""
    required = {field.name: _empty(field.type) for field in msgspec.structs.fields(kind) if field.required}
    return kind(**required | fields)


def _empty(kind: Any) -> Any:
    kind = getattr(kind, "__origin__", kind)
    return example(kind) if issubclass(kind, msgspec.Struct) else kind()


def txn(op: c.TxnOp) -> c.Txn:
    return c.Txn((op,))


def named_query(name: str, id: str = ID) -> c.UpsertPreparedQuery:
    query = example(c.UpsertPreparedQuery).query
    return c.UpsertPreparedQuery(replace(query, id=id, name=name, service=replace(query.service, service="web")))


WRITES: list[tuple[c.Command, str]] = [
    # All permissions between commas are needed. Of those between bars, one is enough.
    (c.RegisterNode(NODE), "node:write n1"),
    (c.DeregisterNode("n1"), "node:write n1 | operator:write"),
    (c.RenameNode("n1", "n2", ID), "node:write n1"),
    (c.RenameNode(SYNC, "n2", ID), "acl:write"),
    (c.RegisterService(WEB), "service:write web"),
    (c.RegisterService(PROXY), "service:write proxy, service:write web"),
    (c.RegisterService(replace(WEB, service="db")), "service:write db, service:write web"),
    (c.DeregisterService("n1", "web-1"), "service:write web | node:write n1"),
    (c.DeregisterService("n1", "missing"), "node:write n1"),
    (c.RegisterCheck(WEB_CHECK), "service:write web"),
    (c.RegisterCheck(NODE_CHECK), "node:write n1"),
    (c.RegisterCheck(Check("n1", "new", service_id="web-1")), "service:write web"),
    (c.RegisterCheck(Check("n1", "new", service_id="missing")), "node:write n1"),
    (c.RegisterCheck(replace(WEB_CHECK, service_id="")), "service:write web, node:write n1"),
    (c.RegisterCheck(replace(WEB_CHECK, service_id="db-1")), "service:write web, service:write db"),
    (c.RegisterCheck(replace(NODE_CHECK, service_id="web-1")), "service:write web, node:write n1"),
    (c.DeregisterCheck("n1", "web-check"), "service:write web | node:write n1"),
    (c.DeregisterCheck("n1", "node-check"), "node:write n1"),
    (c.CatalogRegister(NODE, WEB, (WEB_CHECK,)), "service:write web"),
    (c.CatalogRegister(NODE, WEB, (NODE_CHECK,)), "service:write web, node:write n1"),
    (c.CatalogRegister(NODE, replace(WEB, id="2"), (Check("n1", "new", service_id="2"),)), "service:write web"),
    (c.CatalogRegister(NODE, WEB, (Check("n1", "new", service_id="db-1"),)), "service:write web, service:write db"),
    *(
        (c.CatalogRegister(replace(NODE, **change), WEB), "service:write web, node:write n1")
        for change in ({"address": "b"}, {"meta": {"a": "b"}}, {"tagged_addresses": {"wan": "b"}}, {"id": "b"})
    ),
    (c.CatalogRegister(replace(NODE, address=""), WEB, skip_node_update=True), "service:write web"),
    (c.CatalogRegister(replace(NODE, node="n2"), skip_node_update=True), "node:write n2"),
    (c.CatalogRegister(replace(NODE, node="N1"), skip_node_update=True), "node:write N1"),
    (c.CatalogRegister(replace(NODE, node="n2"), external=True), "node:write n2, node:write n1"),
    (c.CatalogRegister(NODE, WEB, external=True), "service:write web"),
    (c.CatalogRegister(replace(NODE, node="n2", id=NEW_ID), external=True), "node:write n2"),
    (c.UpsertIntention(INTENTION), "intention:write web"),
    (c.UpsertIntention(replace(INTENTION, id="", destination_name="db-1")), "intention:write db"),
    (c.UpsertIntention(replace(INTENTION, destination_name="db-1"), resolve=False), "intention:write db-1"),
    (c.UpsertIntention(replace(INTENTION, destination_name="db:1"), resolve=False), "intention:write db"),
    (c.UpsertIntention(replace(INTENTION, destination_name="db")), "intention:write db, intention:write web"),
    (c.UpsertIntention(replace(INTENTION, id="", destination_name="*")), "intention:write *"),
    (
        c.UpsertIntention(replace(INTENTION, id="", destination_service="new", destination_name="db-1")),
        "intention:write new",
    ),
    (c.DeleteIntention(ID), "intention:write web"),
    (c.DeleteIntention("", "app", "db"), "intention:write db"),
    (c.SetEntryJwt("web"), "intention:write web"),
    (c.SetConfigEntry("service-splitter", "web", SPLITS), "service:write web, service:read db"),
    (
        c.SetConfigEntry("service-defaults", "web", {"Meta": {MODE_KEY: AUDIT}}),
        "service:write web, intention:write web",
    ),
    (c.SetConfigEntry("proxy-defaults", "global", {"Meta": {MODE_KEY: AUDIT}}), "mesh:write, intention:write *"),
    (c.DeleteConfigEntry("a-newer-kind", "web"), "operator:write"),
    *((example(kind, key="a"), "key:write a") for kind in (c.KVSet, c.KVDelete, c.KVCas, c.KVLock, c.KVUnlock)),
    (c.KVDeleteTree("a/"), "key:write a/*"),
    (c.KVSet("_lictor/events/1", EVENT), "event:write deploy | key:write _lictor/events/1"),
    (c.KVSet("_lictor/coordinates/n1"), "node:write n1 | key:write _lictor/coordinates/n1"),
    (c.SessionCreate(Session("new", "n1")), "session:write n1"),
    (c.SessionRenew(ID), "session:write n1"),
    (c.SessionDestroy(ID), "session:write n1"),
    (named_query("q"), "query:write q"),
    (named_query("renamed"), "query:write renamed, query:write q"),
    (c.DeletePreparedQuery(ID), "query:write q"),
    *((txn(c.TxnKV(verb, "a")), "key:read a") for verb in KV_READS),
    *((txn(c.TxnKV(verb, "a")), "key:write a") for verb in ("set", "cas", "lock", "unlock", "delete", "delete-cas")),
    (txn(c.TxnKV("delete-tree", "a/")), "key:write a/*"),
    (c.Txn((c.TxnKV("get", "a"), c.TxnKV("set", "b"))), "key:read a, key:write b"),
    *((txn(c.TxnNode("get", row)), "node:read n1") for row in (NODE, replace(NODE, node=""))),
    *((txn(c.TxnNode(verb, NODE)), "node:write n1") for verb in ("set", "cas", "delete", "delete-cas")),
    (txn(c.TxnNode("delete", replace(NODE, node=""))), "node:write n1"),
    (txn(c.TxnService("get", WEB)), "service:read web"),
    (txn(c.TxnService("set", WEB)), "service:write web"),
    (txn(c.TxnService("set", replace(WEB, service=""))), "service:write web"),
    (txn(c.TxnService("set", replace(WEB, id="missing", service=""))), "node:write n1"),
    (txn(c.TxnService("get", replace(WEB, id="missing"))), "node:read n1"),
    (txn(c.TxnService("delete", WEB)), "service:write web | node:write n1"),
    (txn(c.TxnService("set", replace(PROXY, node=SYNC))), "service:write proxy, service:write web"),
    (txn(c.TxnService("set", replace(WEB, node=SYNC, connect_native=True))), "service:write web"),
    (txn(c.TxnCheck("get", WEB_CHECK)), "service:read web"),
    (txn(c.TxnCheck("get", NODE_CHECK)), "node:read n1"),
    (txn(c.TxnCheck("set", WEB_CHECK)), "service:write web"),
    (txn(c.TxnCheck("delete", WEB_CHECK)), "service:write web | node:write n1"),
    (c.SetKubernetesPods("n1", ()), "node:write n1"),
    (c.SetKubernetesServices("prod", ()), f"node:write {SYNC}, service:write {SYNC}"),
    (c.SetClusterIpRoutes("web", "prod", ()), f"mesh:write | node:write {SYNC}, mesh:write | service:write {SYNC}"),
    (c.SetManualAddresses("web", ()), "mesh:write"),
    *(
        (example(kind), "operator:write")
        for kind in (c.SetCAConfig, c.SetAutopilot, c.Revoke, c.RevokeOnNode, c.Unrevoke)
    ),
    (example(c.SetClusterSetting), "acl:write"),
    (c.ClearDiscardedChanges(), "acl:write"),
]  # fmt: skip
"""Every command that an agent may send."""
ENTRIES = {
    "service:write web": (
        "service-defaults", "service-resolver", "service-router", "service-splitter",
        "request-limits", "request-tests",
    ),
    "intention:write web": ("service-intentions",),
    "mesh:write": (
        "proxy-defaults", "mesh", "api-gateway", "ingress-gateway", "terminating-gateway", "http-route", "tcp-route",
        "inline-certificate", "file-system-certificate", "acme-certificate", "jwt-provider", "exported-services",
    ),
}  # fmt: skip
"""The kinds of configuration entries, by the permission to write them."""
WRITES += [(c.DeleteConfigEntry(kind, "web"), needs) for needs, kinds in ENTRIES.items() for kind in kinds]

Attempt = Callable[[str], Awaitable[object]]
"""Makes a request with a token, whose secret is the text of its rules."""


def apply_request(command: object, token: str) -> wire.ApplyRequest:
    return wire.ApplyRequest("", msgspec.Raw(to_msgpack(command)), token=token)


class Tokens:
    async def resolve(self, secret: str) -> Principal:
        return principal_of(Grants("accessor", rules=(secret,)), DENY)

    def resolve_nowait(self, secret_hash: str) -> Principal:
        return Principal("accessor", DENY_ALL)

    last_known = resolve_nowait

    def accessor_of(self, secret_hash: str) -> str:
        return ""


class Reached(Exception):
    """The request was authorized."""


class Behind:
    """Whatever a request uses once it is authorized."""

    replica = SimpleNamespace(is_leader=True)

    def __getattr__(self, name: str) -> Behind:
        return self

    def __call__(self, *args: object, **options: object) -> None:
        raise Reached

    async def catch_up(self, index: int) -> None:
        pass


def leader(access: RpcAuthorizer) -> Behind:
    """Return a leader's backend, whose writes are real up to the point where it would propose them."""
    route = SimpleNamespace(run=lambda run_locally, forward, **options: run_locally(5))
    backend = Behind()
    with patch("asyncio.get_running_loop"):  # the tests share it, and each has its own loop
        backend.writes = server_writes(SimpleNamespace(reads=AsyncMock()), route, access)
    backend.writes._apply_as_leader = Behind()
    return backend


class Server:
    """The RPC methods of a server with one of everything."""

    def __init__(self) -> None:
        self.log = log = Log()
        log.do(c.CatalogRegister(NODE, WEB, (WEB_CHECK, replace(NODE_CHECK, status="passing"))))
        log.service("n1", "db-1", "db")
        for name in (AGENT.node, SYNC):
            log.node(name)
            log.service(name, "own-1", "own")
        for command in (c.UpsertIntention(INTENTION), c.SessionCreate(Session(ID, "n1", node_checks=()))):
            log.do(command)
        log.do(named_query("q"))
        self.rows = LocalRows(self.query, lambda: log.machine.store)
        self.access = RpcAuthorizer(Tokens(), self.rows)
        self.methods = server_rpc(leader(self.access), Behind(), Behind(), Behind(), self.access).methods

    async def query(self, name: str, params: dict[str, Any]) -> Any:
        return msgspec.to_builtins(self.log.ask(name, **params).value, builtin_types=(bytes,))

    async def call(self, method: str, request: object, caller: str = AGENT.node) -> None:
        deadline = asyncio.get_running_loop().time() + 5
        call = Call(Peer(caller, "client", "dc1"), wire.encode(request), deadline, chunks=Behind())
        if method in self.methods.immediate:
            self.methods.immediate[method](call)
        elif method in self.methods.unary:
            await self.methods.unary[method](call)
        else:
            await anext(self.methods.streaming[method](call))

    async def write(self, command: c.Command, token: str, caller: str = AGENT.node) -> None:
        await self.call(wire.APPLY, apply_request(command, token), caller)


@pytest.fixture(scope="module")
def server() -> Server:
    return Server()


async def is_served(attempt: Attempt, rules: str) -> bool:
    try:
        with suppress(Reached):
            await attempt(rules)
    except Refused as refusal:
        if refusal.http_status != 403:
            raise
        return False
    return True


async def require_exactly(needs: str, attempt: Attempt) -> None:
    """Each way to meet the needs is enough on its own, and no other permission makes up for a weaker one."""
    groups = [list(map(Grant.of, group.split("|"))) for group in needs.split(",")]
    for choice in range(max(map(len, groups))):
        rules = only(*(group[choice % len(group)] for group in groups))
        assert await is_served(attempt, rules), f"refused with {rules}"
    for group in groups:
        narrowed = [grant._replace(name=f"{grant.name}x", is_prefix=False) for grant in group if grant.is_prefix]
        for lacking in filter(None, (group, narrowed)):
            assert not await is_served(attempt, all_but(*lacking)), f"served without {lacking}"


@pytest.mark.parametrize(("command", "needs"), WRITES, ids=lambda value: getattr(value, "tag", lambda: value)())
async def test_a_write_needs_its_permissions(server: Server, command: c.Command, needs: str) -> None:
    caller = "" if "service:read" in needs else AGENT.node  # a node's certificate has that permission
    await require_exactly(needs, lambda token: server.write(command, token, caller))


async def test_all_other_writes_are_refused_whatever_the_token(server: Server) -> None:
    for kind in handlers().keys() - {type(command) for command, _ in WRITES}:
        request = apply_request([kind.tag()], all_but())
        with pytest.raises(Refused, match="for servers only"):
            await server.call(wire.APPLY, request)


def test_every_kind_of_entry_is_listed() -> None:
    assert {kind for kinds in ENTRIES.values() for kind in kinds} == KINDS.keys()


@pytest.mark.parametrize("kind", KINDS)
async def test_an_entry_needs_the_same_permission_to_be_written_and_deleted(server: Server, kind: str) -> None:
    needs = next(needs for needs, kinds in ENTRIES.items() if kind in kinds)
    await require_exactly(needs, lambda token: server.write(c.SetConfigEntry(kind, "web", {}), token))


@pytest.mark.parametrize(
    "register",
    [
        lambda node: c.RegisterService(ServiceInstance(node, "own-1", "own")),
        lambda node: c.RegisterCheck(Check(node, "new", service_id="own-1")),
        lambda node: c.CatalogRegister(Node(node, ""), ServiceInstance(node, "own-1", "own"), skip_node_update=True),
    ],
)
async def test_an_agent_needs_no_token_for_a_service_only_on_its_own_node(server: Server, register: Any) -> None:
    assert await is_served(partial(server.write, register(AGENT.node)), "")
    await require_exactly("service:write own", partial(server.write, register(SYNC)))


async def test_a_check_without_a_node_needs_the_permission_for_the_one_that_it_replaces(server: Server) -> None:
    check = Check("", NODE_CHECK.check_id, service_id=WEB.id)
    command = c.CatalogRegister(NODE, checks=(check,), skip_node_update=True)
    await require_exactly("service:write web, node:write n1", partial(server.write, command))


@pytest.mark.parametrize(("command", "needs"), WRITES, ids=lambda value: getattr(value, "tag", lambda: value)())
async def test_queries_and_tables_give_the_same_permissions(server: Server, command: c.Command, needs: str) -> None:
    by_query = await required_permissions(command, StoredRows(server.query))
    assert by_query == await required_permissions(command, server.rows)


async def test_catalog_sync_needs_both_its_node_and_its_service(server: Server) -> None:
    needs = f"service:write web | node:write {SYNC}, service:write web | service:write {SYNC}"
    await require_exactly(needs, lambda token: server.write(txn(c.TxnService("set", replace(WEB, node=SYNC))), token))


async def test_deleting_an_event_needs_the_permission_to_fire_some_event(server: Server) -> None:
    def attempt(token: str) -> Awaitable[None]:
        return server.write(c.KVDelete("_lictor/events/1"), token)

    assert await is_served(attempt, only(Grant.of("event:write deploy")))
    assert not await is_served(attempt, all_but(Grant.of("event:write *"), Grant.of("key:write *")))


def read(name: str, **params: str) -> Callable[[str], wire.QueryRequest]:
    return lambda token: wire.QueryRequest(name, params, token=token)


METHODS: list[tuple[str, Callable[[str], object], str]] = [
    (wire.SNAPSHOT_SAVE, wire.SaveRequest, "acl:write"),
    (wire.SNAPSHOT_RESTORE, lambda token: wire.RestoreRequest(token=token), "acl:write"),
    (wire.SIGN, lambda token: wire.SignRequest("", "web", token=token), "service:write web"),
    (wire.QUERY, read("kv.get", key="a"), "key:read a"),
    (wire.QUERY, read("acl.list"), "acl:read"),
    (wire.QUERY, read("acl.list", accessor_id="accessor"), "acl:read"),
    (wire.QUERY, read("acl.token", accessor_id="another"), "acl:read"),
    (wire.QUERY_PAGES, lambda token: wire.PagesRequest(read("acl.list")(token), b"", []), "acl:read"),
]
SERVER_METHODS = (wire.HEARTBEATS, wire.SERVER_OVERLOADED, wire.AGENTS)


@pytest.mark.parametrize(
    ("method", "request_with", "needs"), METHODS, ids=lambda value: "" if callable(value) else value
)
async def test_a_method_needs_its_permission(server: Server, method: str, request_with: Any, needs: str) -> None:
    await require_exactly(needs, lambda token: server.call(method, request_with(token)))


@pytest.mark.parametrize("method", SERVER_METHODS)
async def test_an_agent_cannot_speak_for_a_server(server: Server, method: str) -> None:
    with pytest.raises(BadRequest, match="only a server"):
        await server.call(method, [])


def test_every_method_is_listed(server: Server) -> None:
    methods = server.methods
    served = {*methods.immediate, *methods.unary, *methods.streaming, *methods.feeding}
    without_token = {wire.HEARTBEAT, wire.LEADERS, wire.SUBSCRIBE}
    assert served == {wire.APPLY, wire.OPERATOR, *SERVER_METHODS, *without_token, *(row[0] for row in METHODS)}


async def test_only_a_real_host_gets_the_certificates_of_its_services_without_a_token(server: Server) -> None:
    def sign(caller: str) -> Attempt:
        return lambda token: server.call(wire.SIGN, wire.SignRequest("", "own", token=token), caller)

    assert await is_served(sign(AGENT.node), "")
    await require_exactly("service:write own", sign(SYNC))


@pytest.mark.parametrize(
    ("request_with", "method"),
    [
        (read("kv.list", prefix="a/"), wire.QUERY),
        (read("kv.keys", prefix="a/"), wire.QUERY),
        (partial(apply_request, txn(c.TxnKV("get-tree", "a/"))), wire.APPLY),
    ],
)
async def test_the_key_list_policy_needs_more_than_read(server: Server, request_with: Any, method: str) -> None:
    strict = Server()
    access = RpcAuthorizer(Tokens(), strict.rows, key_list_policy=True)
    strict.methods = server_rpc(leader(access), Behind(), Behind(), Behind(), access).methods
    await require_exactly("key:list a/", lambda token: strict.call(method, request_with(token)))
    assert await is_served(lambda token: server.call(method, request_with(token)), only(Grant.of("key:read a/")))


def text_of(need: Need | None) -> Iterator[str]:
    while need is not None:
        yield f"{need.resource}:{access_keyword(need.access)} {need.name}"
        need = need.also


async def test_every_operator_rpc_needs_what_it_declares(server: Server) -> None:
    params = PARAMS | {"service": "web"}
    names = {line.split()[1] for line in RECORD.read_text().splitlines() if line.startswith("rpc ")}
    assert names - RPCS.keys() == {"unknown"}
    specs = [spec_of(name, params) for name in sorted(names)]
    guarded = [spec for spec in specs if spec.permission is not None and spec.callers >= Callers.AGENTS]
    assert len(guarded) > 50
    for spec in guarded:

        def attempt(token: str, name: str = spec.name) -> Awaitable[None]:
            return server.call(wire.OPERATOR, wire.OperatorRequest(name, params, token=token))

        await require_exactly(",".join(text_of(spec.permission)), attempt)


@pytest.mark.parametrize("name", ["canary.start", "canary.change", "canary.reset", "certificate.open", "mesh.tap"])
def test_an_rpc_for_one_service_needs_write_access_to_that_service(name: str) -> None:
    assert list(text_of(spec_of(name, PARAMS | {"service": "web"}).permission)) == ["service:write web"]


async def test_every_query_needs_what_it_declares() -> None:
    rules = {name: spec.rule for name, spec in QUERIES.items() if isinstance(spec.rule, Rule)}
    guarded = {name: rule.permission for name, rule in rules.items() if rule.permission is not None}
    assert len(guarded) > 20
    for name, permission in guarded.items():

        async def attempt(token: str, name: str = name) -> None:
            reader = Reader(await Tokens().resolve(token), lambda: Tokens().resolve(token))
            await FilteredBackend(Behind(), reader).query(name, {})

        await require_exactly(f"{permission.resource}:{access_keyword(permission.access)}", attempt)


ACL_CHANGES = [c.UpsertPolicy(Policy(ID, "p")), c.DeletePolicy(ID), c.UpsertRole(Role(ID, "r")), c.DeleteRole(ID)]


@pytest.mark.parametrize(
    ("command", "needs"),
    [
        *((command, "acl:write") for command in (*ACL_CHANGES, c.UpsertToken(Token(ID, "")), c.DeleteToken(ID))),
        (c.DeleteAuthMethod("m"), "acl:write"),
        (c.DeleteBindingRule(ID), "acl:write"),
        (named_query("renamed"), "query:write renamed, query:write q"),
    ],
)
async def test_an_acl_write_needs_its_permission(server: Server, command: c.Command, needs: str) -> None:
    writes = AclWrites(Behind(), Tokens(), Behind(), Path(), server.query)
    await require_exactly(needs, lambda token: writes.run(WriteAcl(token, to_msgpack(command), "")))


async def test_secrets_need_the_permission_to_write_tokens(server: Server) -> None:
    writes = AclWrites(Behind(), Tokens(), SimpleNamespace(open=dict), Path(), server.query)
    sealed = {"name": b"secret"}
    assert await writes.secrets(OpenSecrets(only(Grant.of("acl:write")), sealed)) == sealed
    assert await writes.secrets(OpenSecrets(all_but(Grant.of("acl:write")), sealed)) == {}


@pytest.mark.parametrize("change", ACL_CHANGES)
async def test_a_batch_needs_the_permissions_of_all_its_changes(server: Server, change: Any) -> None:
    batch = to_msgpack(c.Batch(tuple(map(c.BatchChange, (c.KVSet("a"), change, c.UpsertIntention(INTENTION))))))
    writes = BatchWrites(Behind(), Tokens(), server.query)
    await require_exactly(
        "key:write a, acl:write, intention:write web", lambda token: writes.run(WriteBatch(token, batch, ""))
    )
