"""The checks that a server makes itself for batches and ACL writes."""

import asyncio
from itertools import product
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from node.backend.acl.tokens import TokenResolver, hash_secret
from node.backend.protocol.operator_rpcs import WriteBatch
from node.backend.protocol.wire import encode
from node.errors import BadRequest, Refused
from node.server.acl_management.acl_writes import RESET_FILE, AclWrites, encode_write
from node.server.acl_management.batch_writes import BatchWrites, writes_reserved_key
from raftstate.model.rows.acl import Token
from raftstate.model.rows.auth_method import AuthMethod
from raftstate.model.rows.cluster_keys import NODE_CA_KEY
from raftstate.state import commands as c
from raftstate.state.request_ids import split_digest
from tests.support.api.acl import ROOT
from tests.support.api.local_backend import LocalBackend


def batch(command: Any) -> WriteBatch:
    return WriteBatch("", encode(c.Batch((c.BatchChange(command),))), "retry-1")


async def test_even_without_acls_a_batch_writes_no_reserved_key_and_no_policy() -> None:
    apply = AsyncMock(return_value=Mock(refusal=None))
    writes = BatchWrites(apply, None, AsyncMock())
    for request, error in (
        (batch(c.KVSet(NODE_CA_KEY, b"")), "servers only"),
        (batch(c.DeletePolicy(ROOT)), "require ACLs"),
        (WriteBatch("", b"junk", ""), "not a batch"),
    ):
        with pytest.raises((Refused, BadRequest), match=error):
            await writes.run(request)
    await writes.run(batch(c.KVSet("key", NODE_CA_KEY.encode())))
    assert [item.kwargs for item in apply.await_args_list] == [{"request_id": "retry-1"}]
    assert not writes_reserved_key(encode(c.DeletePolicy(NODE_CA_KEY)))


async def test_a_management_tokens_batch_reads_no_rows_for_its_permissions() -> None:
    apply = AsyncMock(return_value=Mock(refusal=None))
    query = AsyncMock()
    writes = BatchWrites(apply, TokenResolver(LocalBackend(), management_secret=ROOT), query)
    change = c.BatchChange(c.SetConfigEntry("service-defaults", "api", {}))
    await writes.run(WriteBatch(ROOT, encode(c.Batch((change,))), ""))
    assert (apply.await_count, query.await_count) == (1, 0)


async def applied(directory: Path, command: Any, secret: str = "", rows: dict | None = None) -> list:
    """Return the commands that a write with the management token leads to."""
    backend = LocalBackend()
    apply = AsyncMock(return_value=Mock(refusal=None))
    tokens = TokenResolver(backend, management_secret=ROOT)
    writes = AclWrites(apply, tokens, backend.secrets, directory, lambda name, _: asyncio.sleep(0, rows[name]))
    await writes.run(encode_write(ROOT, command, "", secret))
    return [item.args[0] for item in apply.await_args_list]


async def test_an_unusable_auth_method_is_not_stored(tmp_path: Path) -> None:
    backend = LocalBackend()
    apply = AsyncMock(return_value=Mock(refusal=None))
    validate = AsyncMock(side_effect=BadRequest("it has no keys"))
    tokens = TokenResolver(backend, management_secret=ROOT)
    writes = AclWrites(apply, tokens, backend.secrets, tmp_path, AsyncMock(), validate)
    with pytest.raises(BadRequest, match="no keys"):
        await writes.run(encode_write(ROOT, c.UpsertAuthMethod(AuthMethod("okta", "jwt")), "", ""))
    apply.assert_not_awaited()


async def test_a_secret_must_be_that_of_its_token(tmp_path: Path) -> None:
    with pytest.raises(BadRequest, match="does not match"):
        await applied(tmp_path, c.UpsertToken(Token(ROOT, hash_secret("one"))), "other")


async def test_only_a_number_in_the_reset_file_repeats_a_bootstrap(tmp_path: Path) -> None:
    command = c.BootstrapACL(Token(ROOT, "hash"), 7)
    file = tmp_path / RESET_FILE
    assert await applied(tmp_path, command) == [c.BootstrapACL(command.token, 0)]
    for text, index in {"9" * 18: 10**18 - 1, "9" * 19: 0, "-1": 0, "²": 0}.items():
        file.write_text(text)
        assert await applied(tmp_path, command) == [c.BootstrapACL(command.token, index)]
    file.write_bytes(b"\xff")
    with pytest.raises(Refused, match=RESET_FILE):
        await applied(tmp_path, command)
    file.unlink()  # a bootstrap that did not succeed has left it
    file.mkdir()
    with pytest.raises(Refused, match="cannot be read"):
        await applied(tmp_path, command)


async def test_a_secondary_deletes_the_global_tokens_of_an_auth_method_first(tmp_path: Path) -> None:
    command = c.DeleteAuthMethod("okta")
    for is_secondary, locality in product((False, True), ("global", "local", None)):
        rows = {
            "replication.state": {"IsSecondary": is_secondary},
            "acl.auth_method": locality and {"TokenLocality": locality},
        }
        first = [c.DeleteGlobalLoginTokens("okta")] if is_secondary and locality == "global" else []
        assert await applied(tmp_path, command, rows=rows) == [*first, command]


async def test_a_retry_is_identified_by_the_request_before_its_secret_is_sealed(tmp_path: Path) -> None:
    backend = LocalBackend()
    apply = AsyncMock(return_value=Mock(refusal=None))
    writes = AclWrites(apply, TokenResolver(backend, management_secret=ROOT), backend.secrets, tmp_path, AsyncMock())
    for secret, digest in (("one", ""), ("one", ""), ("two", ""), ("one", "given")):
        await writes.run(encode_write(ROOT, c.UpsertToken(Token(ROOT, hash_secret(secret))), "id", secret, digest))
    first, retry, other, given = (split_digest(item.kwargs["request_id"]) for item in apply.await_args_list)
    assert first == retry != other
    assert given == ("id", b"given")
