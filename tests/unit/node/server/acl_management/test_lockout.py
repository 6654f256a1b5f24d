"""No ACL write may leave the cluster without a permanent management token."""

import asyncio
from typing import Any
from unittest.mock import AsyncMock

import pytest

from node.backend.acl.tokens import hash_secret, using_token
from node.errors import BadRequest
from node.server.acl_management.lockout import apply_unless_lockout, locks_out
from raftstate.model.rows.acl import MANAGEMENT_ID, Policy, Role, Token
from raftstate.state import commands as c
from tests.support.state.log import Log

MANAGEMENT: dict[str, Any] = {"policies": (MANAGEMENT_ID,)}
BY_POLICY: dict[str, Any] = {"policies": ("admin",)}
BY_ROLE: dict[str, Any] = {"roles": ("admins",)}
LOGIN = MANAGEMENT | {"auth_method": "sso"}


def token(name: str, **fields: Any) -> Token:
    return Token(name, hash_secret(name), **fields)


def is_rejected(command: c.Command, own: dict[str, Any], other: dict[str, Any], caller: str = "own") -> bool:
    log = Log()
    log.do(c.UpsertPolicy(Policy("admin", "admin", rules='acl = "write"')))
    log.do(c.UpsertPolicy(Policy("deny", "deny", rules='acl = "deny"')))
    log.do(c.UpsertRole(Role("admins", "admins", **MANAGEMENT)))
    log.do(c.UpsertToken(token("own", **own)))
    log.do(c.UpsertToken(token("other", **other)))
    return locks_out(log.machine.store, "dc1", hash_secret(caller), command)


@pytest.mark.parametrize(
    ("command", "own"),
    [
        (c.DeleteToken("own"), MANAGEMENT),
        (c.UpsertToken(token("own")), MANAGEMENT),
        (c.UpsertToken(token("own", policies=(MANAGEMENT_ID, "deny"))), MANAGEMENT),
        (c.DeleteRole("admins"), BY_ROLE),
        (c.UpsertRole(Role("admins", "admins")), BY_ROLE),
        (c.DeletePolicy("admin"), BY_POLICY),
        (c.UpsertPolicy(Policy("admin", "admin", rules='acl = "read"')), BY_POLICY),
        (c.UpsertPolicy(Policy("admin", "admin", datacenters=("dc2",), rules='acl = "write"')), BY_POLICY),
        (c.Batch((c.BatchChange(c.KVSet("k")), c.BatchChange(c.DeleteRole("admins")))), BY_ROLE),
    ],
)
def test_the_last_token_cannot_give_up_its_access(command: c.Command, own: dict[str, Any]) -> None:
    assert is_rejected(command, own, {})
    assert not is_rejected(command, own, MANAGEMENT)
    for secret_in_file in ("not stored", "other"):
        assert is_rejected(command, own, {}, secret_in_file)
        assert not is_rejected(command, own, MANAGEMENT, secret_in_file)


@pytest.mark.parametrize("other", [LOGIN, MANAGEMENT | {"expiration_time": "2999-01-01T00:00:00Z"}, BY_POLICY])
def test_a_temporary_or_lesser_token_is_no_replacement(other: dict[str, Any]) -> None:
    assert is_rejected(c.DeleteToken("own"), MANAGEMENT, other)


def test_a_role_that_all_management_tokens_share_is_needed() -> None:
    assert is_rejected(c.DeleteRole("admins"), BY_ROLE, BY_ROLE)


def test_writes_that_lock_nobody_out_are_accepted() -> None:
    assert not is_rejected(c.DeleteToken("own"), LOGIN, {})
    assert not is_rejected(c.DeleteToken("other"), LOGIN, MANAGEMENT)
    assert not is_rejected(c.UpsertToken(token("own", **BY_POLICY)), MANAGEMENT, {})
    assert not is_rejected(c.DeleteToken("own"), MANAGEMENT, MANAGEMENT | {"local": True})
    assert not is_rejected(c.DeleteToken("other"), MANAGEMENT, {}, "not stored")
    assert not is_rejected(c.DeleteToken("own"), LOGIN, {}, "not stored")


@pytest.mark.parametrize(
    ("known", "missed"),
    [
        (("own", "other"), [c.DeleteToken("other")]),
        (("other",), [c.UpsertToken(token("own", **MANAGEMENT)), c.DeleteToken("other")]),
    ],
)
async def test_a_server_that_lags_decides_on_the_current_tokens(
    known: tuple[str, ...], missed: list[c.Command]
) -> None:
    log, backend = Log(), AsyncMock()
    for name in known:
        log.do(c.UpsertToken(token(name, **MANAGEMENT)))
    backend.replica.machine = log.machine
    backend.catch_up.side_effect = lambda index: [log.do(command) for command in missed]
    with using_token("own"), pytest.raises(BadRequest, match="no other management token"):
        await apply_unless_lockout(backend, "dc1", asyncio.Lock(), c.DeleteToken("own"))
    backend.apply.assert_not_called()


async def test_a_secret_in_a_file_cannot_delete_the_last_two_tokens_at_the_same_time() -> None:
    log, backend, turn = Log(), AsyncMock(), asyncio.Lock()
    for name in ("a", "b"):
        log.do(c.UpsertToken(token(name, **MANAGEMENT)))

    async def replicate(command: c.Command, request_id: None) -> None:
        await asyncio.sleep(0)
        log.do(command)

    backend.replica.machine = log.machine
    backend.apply = replicate
    with using_token("not stored"):
        writes = [apply_unless_lockout(backend, "dc1", turn, c.DeleteToken(name)) for name in ("a", "b")]
        _, refusal = await asyncio.gather(*writes, return_exceptions=True)
    assert "last stored management token" in str(refusal)
    assert list(log.machine.store.tokens.rows) == ["b"]
