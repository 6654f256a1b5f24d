"""The leader authorizes a write that depends on stored rows, with the same result as the receiving node."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import product
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from node.api.http.requests.permit import COMMAND_AUTHORIZED, PRINCIPAL
from node.api.http.writes.write_permissions import rules_for_leader
from node.backend.acl.agent_calls import RpcAuthorizer
from node.backend.acl.stored_rows import LocalRows
from node.backend.acl.tokens import Principal, TokenResolver, caller_token, hash_secret
from node.backend.interface import Applied
from node.errors import NotApproved
from raftstate.acl import DENY_ALL
from raftstate.model.rows.acl import Policy, Token
from raftstate.model.rows.catalog import Check, Node, ServiceInstance
from raftstate.model.rows.intention import Intention, Permission
from raftstate.model.rows.kv import Session
from raftstate.state import commands as c
from tests.support.api import http_api
from tests.support.api.acl import ask, guarded

SESSION = "00000000-0000-4000-8000-000000000001"
HOST = {"Node": "host", "Address": "127.0.0.2"}
RULES = {
    "owner": 'service "web" { policy = "write" }\nsession "host" { policy = "write" }',
    "reader": 'service "web" { policy = "read" }\nsession "host" { policy = "read" }',
    "stranger": 'service "db" { policy = "write" }\nsession "other" { policy = "write" }',
}
WRITES: list[tuple[str, Any]] = [
    ("catalog/register", HOST | {"Service": {"ID": "web-1", "Service": "web", "Port": 80}}),
    ("catalog/register", HOST | {"Check": {"CheckID": "up", "ServiceID": "web-1"}}),
    ("txn", [{"Service": {"Verb": "set", "Node": "host", "Service": {"ID": "web-1", "Service": "web"}}}]),
    (f"session/renew/{SESSION}", None),
    (f"session/destroy/{SESSION}", None),
    ("catalog/deregister", {"Node": "host", "CheckID": "up"}),
    ("catalog/deregister", {"Node": "host", "ServiceID": "web-1"}),
]
REPLACEMENT = HOST | {"Service": {"ID": "web-1", "Service": "db"}}


@asynccontextmanager
async def api(directory: Path, *, leader_allows: bool | None) -> AsyncIterator[http_api.Node]:
    """``leader_allows``: the leader's default policy; None for one that authorizes nothing in place of the node."""
    async with guarded(directory) as node:
        backend = node.backend
        for name, rules in RULES.items():
            await backend.apply(c.UpsertPolicy(Policy(name, name, rules=rules)))
            (await backend.apply(c.UpsertToken(Token(f"{name}-id", hash_secret(name), policies=(name,))))).unwrap()
        rows = ServiceInstance("host", "web-1", "web"), (Check("host", "up", service_id="web-1"),)
        (await backend.apply(c.CatalogRegister(Node("host", "127.0.0.2", datacenter="dc1"), *rows))).unwrap()
        (await backend.apply(c.SessionCreate(Session(SESSION, "host", node_checks=())))).unwrap()
        read = backend.query

        async def run_query(name: str, params: dict[str, Any]) -> Any:
            return (await read(name, params)).value

        tokens = TokenResolver(backend, default_allow=bool(leader_allows))
        leader = RpcAuthorizer(tokens, LocalRows(run_query, lambda: backend.machine.store))

        async def apply_if_permitted(command: c.Command, rules: bytes, request_id: str | None) -> Applied | None:
            try:
                await leader.approve(caller_token.get(), rules, command)
            except NotApproved:
                return None
            return await backend.apply(command)

        if leader_allows is not None:
            backend.apply_if_permitted = apply_if_permitted
        backend.query = AsyncMock(wraps=read)
        yield node


async def denials(node: http_api.Node) -> list[tuple[int, str]]:
    attempts = [(path, body, token) for path, body in WRITES for token in ("reader", "stranger", "")]
    attempts.append(("catalog/register", REPLACEMENT, "stranger"))
    return [(await ask(node, "PUT", f"/v1/{path}", token, json=body))[:2] for path, body, token in attempts]


async def test_a_permitted_write_takes_no_read(tmp_path: Path) -> None:
    async with api(tmp_path, leader_allows=False) as node:
        for path, body in WRITES:
            assert (await ask(node, "PUT", f"/v1/{path}", "owner", json=body))[0] == 200
        assert ("host", "web-1") not in node.backend.machine.store.services.rows
        queries = {call.args[0] for call in node.backend.query.call_args_list}
        assert not queries & {"catalog.node", "health.node", "session.info"}


@pytest.mark.parametrize("leader_allows", [False, True])
async def test_a_denied_write_gets_the_error_of_its_own_node(tmp_path: Path, leader_allows: bool) -> None:
    async with api(tmp_path / "alone", leader_allows=None) as node:
        expected = await denials(node)
    assert {status for status, _ in expected} == {403, 409}
    async with api(tmp_path / "leader", leader_allows=leader_allows) as node:
        assert await denials(node) == expected


@pytest.mark.parametrize("leader_allows", [None, True])
async def test_the_node_decides_if_the_leader_cannot(tmp_path: Path, leader_allows: bool | None) -> None:
    async with api(tmp_path, leader_allows=leader_allows) as node:
        for path, body in WRITES:
            assert (await ask(node, "PUT", f"/v1/{path}", "owner", json=body))[0] == 200


@pytest.mark.parametrize(("is_remote", "is_authorized"), list(product((False, True), repeat=2)))
def test_the_leader_is_not_asked_again_nor_that_of_another_datacenter(is_remote: bool, is_authorized: bool) -> None:
    ctx = Mock(is_remote=is_remote, **{"access.tokens.rules_of.return_value": b"rules"})
    request = {PRINCIPAL: Principal("id", DENY_ALL), COMMAND_AUTHORIZED: is_authorized}
    rules = rules_for_leader(ctx, request, c.DeregisterService("host", "web-1"))
    assert rules == (b"" if is_remote or is_authorized else b"rules")


@pytest.mark.parametrize(
    ("command", "rules"),
    [
        (c.UpsertIntention(Intention("web", "db", action="allow")), b"rules"),
        (c.UpsertIntention(Intention("web", "db", permissions=(Permission("allow"),))), b""),
        (c.DeleteConfigEntry("service-resolver", "db"), b"rules"),
        (c.DeleteConfigEntry("service-defaults", "db"), b""),
    ],
)
def test_the_node_authorizes_a_write_whose_protocols_it_checks(command: Any, rules: bytes) -> None:
    ctx = Mock(is_remote=False, **{"access.tokens.rules_of.return_value": b"rules"})
    assert rules_for_leader(ctx, {PRINCIPAL: Principal("id", DENY_ALL)}, command) == rules
